"""Trains a user's task with MATCHA in Compose, through growth, a hung trainer, a lost peer and a restart of the engine.

    RESTART_ENGINE="sudo systemctl restart docker" pytest -n 0 -s tests/docker/test_unattended.py

The restart interrupts all containers of the engine, so the test runs only with this variable. It needs Debian's dataset-fashion-mnist.
"""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import quote

import pytest
import torch
from safetensors.torch import load_file

from grapevine.training.tasks.vision_data import DEBIAN_FOLDER
from tests.docker.engine import READY_SECONDS, Project, docker, wait_until
from tests.docker.scripts import output, wait_for
from tests.docker.tasks import clothes
from tests.docker.test_cluster import needs_image

RESTART_ENGINE = os.environ.get("RESTART_ENGINE", "")
SAMPLES, HUNG, REMOVED, SURVIVORS = 480_000, 1, 2, (0, 1, 3, 4)
IDLE = "this container is idle"

pytestmark = [
    pytest.mark.docker,
    pytest.mark.timeout(3000),
    pytest.mark.skipif(not RESTART_ENGINE, reason="RESTART_ENGINE has no command that restarts the Docker engine"),
]


@pytest.fixture
def project(image: str, tmp_path: Path) -> Iterator[Project]:
    needs_image(os.environ.get("PROMETHEUS_IMAGE", "prom/prometheus:v2.42.0"))
    assert DEBIAN_FOLDER.exists(), "install dataset-fashion-mnist"
    (tasks := tmp_path / "tasks").mkdir()
    shutil.copy(clothes.__file__, tasks)
    options = {"TASK": "clothes:Clothes", "DATA": DEBIAN_FOLDER, "ALGORITHM": "matcha", "BUDGET": 0.6}
    options |= {"MAX_SAMPLES": SAMPLES, "ROUND_TIMEOUT": 20, "RUN": "disturbed", "SAVE": "/models"}
    variables = {f"GRAPEVINE_{name}": str(value) for name, value in options.items()}
    made = Project(f"gv-{os.getpid()}-unattended", {**variables, "TASKS": str(tasks)})
    try:
        yield made
    finally:
        print(made.compose("logs", "--timestamps", "--tail", "60", "peer"))  # noqa: T201
        made.remove()


def alerts(project: Project, expression: str = 'ALERTS{alertstate="firing"}') -> set[tuple[str, int]]:
    """Return the names and the peers of alerts. An alert about the whole run has peer -1."""
    reply = json.loads(project.fetch(f"http://prometheus:9090/api/v1/query?query={quote(expression)}"))
    return {(each["metric"]["alertname"], int(each["metric"].get("peer", -1))) for each in reply["data"]["result"]}


def common_accuracy(project: Project, peers: Sequence[int], folder: Path) -> float:
    """Wait for the end, check that these peers have saved the same model, and return its test accuracy in percent."""
    models = []
    for peer in peers:
        wait_for(container := project.container(peer), IDLE)
        assert f"{IDLE}, because it has finished" in output(container)
        path = re.findall(r"/models/\S+\.safetensors", output(container))[-1]
        docker("cp", f"{container}:{path}", str(copy := folder / f"{peer}.safetensors"))
        models.append(load_file(copy))
        torch.testing.assert_close(models[-1], models[0], rtol=0, atol=0)
    model, (images, labels) = clothes.Clothes().model(), clothes.read(DEBIAN_FOLDER, "t10k").tensors
    model.load_state_dict(models[0])
    return 100 * float((model(images).argmax(1) == labels).float().mean())


def test_a_disturbed_run_ends_with_one_model_that_is_as_good(project: Project, tmp_path: Path) -> None:
    def report(event: str) -> None:
        print(f"round {project.rounds(0):.0f}: {event}", flush=True)  # noqa: T201

    (slow := tmp_path / "tasks" / clothes.SLOW.name).touch()
    project.up("--scale", "peer=3", "peer", "prometheus")
    started = [project.inspect(k)["State"]["StartedAt"] for k in range(3)]
    project.up("--scale", "peer=5", "peer")
    project.wait_for_rounds(3, 4)
    assert [project.inspect(k)["State"]["StartedAt"] for k in range(3)] == started
    report("five peers train")

    hung, down = ("GrapevineTrainerHung", HUNG), ("GrapevinePeerDown", REMOVED)
    project.execute(HUNG, "touch", str(clothes.HANG))
    docker("rm", "--force", project.container(REMOVED))
    wait_until(lambda: {hung, down} <= alerts(project), 180, "both alerts fire")
    wait_until(lambda: project.inspect(HUNG)["State"]["Health"]["Status"] == "unhealthy", 120, "Docker shows the hang")
    report("both alerts fire")

    before = project.rounds(0)
    subprocess.run(RESTART_ENGINE, shell=True, check=True, timeout=READY_SECONDS)
    for peer in SURVIVORS:
        wait_for(project.container(peer), "ready, training", 2)
        assert int(re.findall(r"it continues in round (\d+)", output(project.container(peer)))[-1]) >= before
        assert project.identity(peer)[0] == peer
    project.wait_for_rounds(*SURVIVORS)
    wait_until(lambda: hung not in alerts(project), 120, "the restart has cured the hang")
    report("the run continues after the restart")
    slow.unlink()
    disturbed = common_accuracy(project, SURVIVORS, tmp_path)

    project.compose("restart", "peer", timeout=READY_SECONDS)
    for peer in SURVIVORS:
        wait_for(project.container(peer), f"{IDLE}, because it has finished", 2)
        assert output(project.container(peer)).count("ready, training") == 2, "a finished run does not train again"

    project.compose("rm", "--stop", "--force", "peer")
    project.environment["GRAPEVINE_RUN"] = "undisturbed"
    project.compose("up", "--detach", "--no-build", "--scale", "peer=3", "peer")
    undisturbed = common_accuracy(project, range(3), tmp_path)
    assert "it continues" not in output(project.container(0))
    print(f"test accuracy: disturbed {disturbed:.2f} %, undisturbed {undisturbed:.2f} %")  # noqa: T201
    assert undisturbed > 84
    assert abs(disturbed - undisturbed) < 1
    wait_until(lambda: not alerts(project, 'ALERTS{severity="critical"}'), 120, "no alert is pending after the end")
    fired = alerts(project, 'max_over_time(ALERTS{alertstate="firing",severity="critical"}[1h])')
    print("critical alerts:", sorted(fired))  # noqa: T201
    assert fired - {("GrapevineRunLost", -1)} == {hung, down}, "a run counts as lost if its restart takes minutes"
