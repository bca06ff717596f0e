"""Tests `SCRIPT=train.py docker compose up` with a real Docker engine."""

import json
import os
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docker.engine import BUILD_SECONDS, Project, docker, needs_engine, wait_until
from tests.docker.scripts import SCRIPT, assert_as_alone, commands, exit_code, output, wait_for
from tests.docker.test_cluster import needs_image
from tests.scripts.programs.open_end import OpenEnd

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800)]


@pytest.fixture
def project(tmp_path: Path, open_end: OpenEnd) -> Iterator[Project]:
    """Return a project with the variables of the guide's command, and three containers."""
    needs_engine()
    words = shlex.split(commands("docker compose up"))
    assert words[-3:] == ["docker", "compose", "up"]
    variables = dict(word.split("=", 1) for word in words[:-3])
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT + "import tqdm")
    if not os.getuid():
        os.chown(folder, 4321, 4322)
    open_end.folder.chmod(0o777)
    override = tmp_path / "override.yml"
    override.write_text(json.dumps({"services": {"script": {"volumes": [f"{open_end.folder}:/open-end"]}}}))
    variables |= {"SCRIPT_FOLDER": str(folder), "GRAPEVINE_PEERS": "3"}
    made = Project(f"gv-{os.getpid()}-script", variables, [override])
    try:
        yield made
    finally:
        print(made.compose("logs", "--tail", "30"))  # noqa: T201 - shown if the test failed
        made.remove()


def test_containers_train_a_script_and_end_with_it(project: Project, open_end: OpenEnd, tmp_path: Path) -> None:
    needs_image(os.environ.get("PROMETHEUS_IMAGE", "prom/prometheus:v2.42.0"))
    assert set(project.compose("config", "--services").split()) == {"script", "pages", "prometheus", "grafana"}
    project.compose("up", "--detach", "script", "pages", "prometheus", timeout=BUILD_SECONDS)
    containers = first, second, third = [f"{project.name}-script-{number}" for number in (1, 2, 3)]
    for each in containers:
        wait_for(each, "step 5")
    assert "arguments ['--epochs', '3']" in output(first)

    docker("restart", "--time", "0", first)
    wait_for(first, r"joined 2 other peers as peer 0")
    crash = 'for p in /proc/[0-9]*; do grep -qs "script_proces[s]" $p/cmdline && kill -9 ${p#/proc/}; done; true'
    docker("exec", second, "sh", "-c", crash)
    wait_for(second, "got SIGKILL; starting it again(?s:.*)joined 2 other peers")

    def fetch(url: str) -> str:
        program = f"import urllib.request as r; print(r.urlopen({url!r}, timeout=5).read().decode())"
        return docker("exec", third, "python", "-I", "-c", program)

    def counts() -> dict[str, str]:
        found = json.loads(fetch("http://prometheus:9090/api/v1/query?query=sum(grapevine_peers>0)by(state)"))
        return {each["metric"]["state"]: each["value"][1] for each in found["data"]["result"]}

    wait_until(lambda: counts() == {"alive": "9"}, 120, "Prometheus has three peers that see three peers")
    fetch("http://pages:9101/healthz")
    open_end.end()
    assert [*map(exit_code, containers)] == [0, 0, 0]
    folder = Path(project.environment["SCRIPT_FOLDER"])
    assert_as_alone(folder / "model.pt", tmp_path / "alone")
    assert {each.name for each in folder.iterdir()} == {"train.py", "model.pt"}
    assert (folder / "model.pt").stat()[4:6] == folder.stat()[4:6], "user and group"


def test_containers_end_if_the_script_fails_or_is_missing(project: Project) -> None:
    containers = [f"{project.name}-script-{number}" for number in (1, 2)]
    Path(project.environment["SCRIPT_FOLDER"], "train.py").write_text("import absent_package")
    project.environment["GRAPEVINE_PEERS"] = "2"
    project.compose("up", "--detach", "script", timeout=BUILD_SECONDS)
    assert all(map(exit_code, containers))
    assert output(containers[0]).count("No module named 'absent_package'") == 1

    docker("start", containers[1])
    assert exit_code(containers[1]) == 4
    assert f"{containers[0]} exited before this container could join it" in output(containers[1])

    project.environment["SCRIPT"] = "/home/me/train.py"
    project.compose("up", "--detach", "--no-build", "script")
    assert exit_code(containers[0]) == 2
    assert "the containers mount only the current folder, or SCRIPT_FOLDER" in output(containers[0])


def test_a_restart_policy_does_not_repeat_a_finished_script(project: Project) -> None:
    container = f"{project.name}-script-1"
    Path(project.environment["SCRIPT_FOLDER"], "train.py").write_text("print('the script ran')")
    project.environment |= {"GRAPEVINE_PEERS": "1", "PEER_RESTART": "unless-stopped", "GRAPEVINE_LR": "1"}
    project.compose("up", "--detach", "script", timeout=BUILD_SECONDS)
    wait_for(container, "idle, because it has finished")
    docker("restart", container)
    wait_for(container, "idle, because it has finished", 2)
    assert output(container).count("the script ran") == output(container).count("a script ignores GRAPEVINE_LR") == 1


@pytest.mark.parametrize(("script", "board"), [("train.py", "script"), ("", "cluster")])
def test_grafana_opens_the_dashboard_of_what_trains(script: str, board: str) -> None:
    needs_engine()
    services = json.loads(docker("compose", "config", "--format", "json", environment={"SCRIPT": script}))["services"]
    home = Path(services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"])
    mount = services["grafana"]["volumes"][0]
    assert (
        json.loads(Path(mount["source"], home.relative_to(mount["target"])).read_text())["uid"] == f"grapevine-{board}"
    )
