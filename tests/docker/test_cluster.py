"""Tests the Docker image and the cluster of docker-compose.yml with a real Docker engine. Without an engine, these tests are skipped."""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docker.engine import (
    READY_SECONDS,
    Project,
    docker,
    run_chaos,
    wait_until,
)
from tests.docker.scripts import exit_code, output, wait_for

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800)]
#: Sharding must pay on a busy host too. With the demo's short steps, the leader can then keep healthy peers idle.
LONG_STEPS = {"GRAPEVINE_CHUNK_SECONDS": "0.15"}

#: The largest allowed size of the image without GPU support, in bytes. Its size was 1.07 GB.
MAX_BYTES = 1.3e9


@pytest.fixture
def project(image: str, request: pytest.FixtureRequest) -> Iterator[Project]:
    name = re.sub(r"[^a-z0-9]+", "-", request.node.name.lower())[:30].strip("-")
    made = Project(f"gv-{os.getpid()}-{name}")
    try:
        yield made
    finally:
        print(made.compose("--profile", "*", "logs", "--tail", "60"))  # noqa: T201 - shown if the test failed
        made.remove()


def test_the_image_runs_without_privileges(image: str, tmp_path: Path) -> None:
    """The commands must work in a container with few rights: with a read-only file system, and without root rights, a network or Linux
    capabilities. The image must not contain a compiler or pip, which an attacker could use."""
    (about,) = json.loads(docker("image", "inspect", image))
    assert about["Config"]["User"] == "10001:10001"
    assert about["Config"]["Entrypoint"] == ["tini", "--", "grapevine"]
    assert about["Size"] < MAX_BYTES
    confined = ["--rm", "--read-only", "--network", "none", "--cap-drop", "ALL", "--security-opt", "no-new-privileges"]
    confined += ["--tmpfs", "/tmp:size=64m"]
    assert docker("run", *confined, image, "--version").startswith("grapevine ")
    words = ["up", "--peers", "2", "--max-rounds", "5", "--trainer", "process", "--algorithm", "ring-all-reduce"]
    with pytest.raises(AssertionError, match="the final model would be lost"):
        docker("run", *confined, image, *words, timeout=120)
    tmp_path.chmod(0o777)
    assert "wall time" in docker("run", *confined, "--volume", f"{tmp_path}:/tasks", image, *words, timeout=120)
    assert [each.name for each in tmp_path.iterdir()] == ["grapevine-model.safetensors"]
    compared = ["compare", "--simulate", "--seeds", "1", "--max-rounds", "3", "--peers", "3", "--out", "/tmp/out"]
    docker("run", *confined, image, *compared, timeout=200)
    found = docker(
        "run", *confined, "--entrypoint", "sh", image, "-c", "command -v gcc cc pip3 /opt/venv/bin/pip || id -u"
    )
    assert found.split()[-1] == "10001"


def test_four_peers_train_and_stop(project: Project) -> None:
    project.up()
    assert [project.identity(k) for k in range(4)] == [(0, 4), (1, 4), (2, 4), (3, 4)]
    addresses = {j["address"] for j in project.status(1)["neighbors"]}
    assert addresses == {f"{project.container(k)}:7000" for k in (0, 2, 3)}
    project.wait_for_rounds(0, 1, 2, 3)
    for k in range(4):
        assert project.data_planes(k) == {j: "grpc" for j in range(4) if j != k}, "containers share no memory"

    def has_smaller_shards() -> bool:
        metrics = [project.metrics(k) for k in range(4)]
        first, *others = (found["grapevine_samples_total"] / found["grapevine_round"] for found in metrics)
        return first < 0.5 * min(others)

    wait_until(has_smaller_shards, READY_SECONDS, "peer 0 is the straggler")

    about = project.inspect(0)
    assert about["HostConfig"]["ReadonlyRootfs"]
    bindings = [each for ports in about["NetworkSettings"]["Ports"].values() for each in ports or []]
    assert {each["HostIp"] for each in bindings} == {"127.0.0.1"}
    assert len(bindings) == 1
    assert project.compose("port", "pages", "9102").strip() == "127.0.0.1:9102"
    assert "page of peer 2: http://127.0.0.1:9102/" in project.compose("logs", "peer")
    assert "token=" not in project.compose("logs", "peer")
    assert json.loads(project.fetch("http://pages:9102/state"))["about"]["peer"] == 2
    program = "import http.client as h; c = h.HTTPConnection('pages:9102'); c.request('GET', '/'); print(c.getresponse().read())"
    assert "docker exec CONTAINER cat /token/read" in project.execute(0, "python", "-I", "-c", program)

    project.compose("--profile", "cpu", "stop", timeout=60)
    # Docker kills a peer that outlasts the grace period, which gives exit code 137.
    states = [project.inspect(k)["State"] for k in range(4)]
    assert [(state["Status"], state["ExitCode"]) for state in states] == [("exited", 0)] * 4
    logs = project.compose("--profile", "cpu", "logs")
    assert logs.count("asked: SIGTERM") == 4, logs


def test_the_number_of_peers_comes_from_scale_or_from_the_environment(project: Project) -> None:
    project.up("--scale", "peer=6")
    assert [project.identity(k) for k in range(6)] == [(k, 6) for k in range(6)]
    project.wait_for_rounds(0, 5, rounds=5)
    project.compose("--profile", "cpu", "rm", "--stop", "--force", "peer")
    project.environment["GRAPEVINE_PEERS"] = "2"
    project.up()
    left = project.compose("--profile", "cpu", "ps", "--quiet", "peer").split()
    assert len(left) == 2
    assert project.identity(1) == (1, 2)
    project.wait_for_rounds(0, 1, rounds=5)


def test_a_run_that_cannot_grow_refuses_a_further_replica_once(project: Project) -> None:
    project.up("--scale", "peer=2")
    with pytest.raises(AssertionError, match="peer-3 is unhealthy"):
        project.up("--scale", "peer=3")
    wait_for(project.container(2), "idle, because it has failed with exit code 2")
    project.wait_for_rounds(0, 1)
    said = output(project.container(2))
    assert said.count("shared-batch needs a fixed number of slots") == said.count("set GRAPEVINE_PEERS") == 1
    assert [project.inspect(k)["RestartCount"] for k in range(3)] == [0, 0, 1]


def test_a_finished_run_is_idle_until_its_limit_is_raised(project: Project) -> None:
    project.environment |= {"GRAPEVINE_PEERS": "2", "GRAPEVINE_TASK": "fashion-mnist", "GRAPEVINE_BATCH_SIZE": "8"}
    for rounds in (3, 6):
        project.environment["GRAPEVINE_MAX_ROUNDS"] = str(rounds)
        project.compose("up", "--detach", "--no-build", "peer")
        assert exit_code(project.container(0)) == 0
        for k in range(2):
            wait_for(project.container(k), "idle, because it has finished")
        assert f"peer 0: {rounds} rounds" in output(project.container(0))
    assert continued(project) == [3, 3]
    project.up()
    assert project.inspect(0)["RestartCount"] == 1


def test_a_run_resumes_after_it_was_scaled_below_its_majority(project: Project) -> None:
    project.environment |= {"GRAPEVINE_ALGORITHM": "dpsgd", "GRAPEVINE_START_TIMEOUT": "20"}
    project.up()
    project.up("--scale", "peer=2")
    project.wait_for_rounds(0, 1)
    project.compose("restart", "peer")
    wait_until(lambda: len(continued(project)) == 2, READY_SECONDS, "both peers continue")
    project.wait_for_rounds(0, 1)


def test_training_continues_during_a_crash_a_pause_and_a_network_failure(project: Project, tmp_path: Path) -> None:
    """First peer 2 is killed. Later peer 1 is paused, and peer 3 loses its network. Each time, the other peers must continue, and the
    disturbed peer must catch up afterwards. docker/chaos.py causes these faults. It runs first on this machine, and then in the compose
    service `chaos`."""
    project.environment |= LONG_STEPS
    project.up()
    project.wait_for_rounds(0, 1, 2, 3)

    script = tmp_path / "chaos.txt"
    script.write_text("0 kill 2\n")
    assert "kill peer 2\n" in run_chaos(project, script, 60)
    project.wait_for_rounds(0, 1, 3)
    logs = project.compose("--profile", "cpu", "logs", "peer")
    assert "peer 1 lost its link to peer 2" in logs
    wait_until(lambda: project.inspect(2)["RestartCount"] == 1, 60, "the engine restarts peer 2")
    wait_until_it_takes_part(project, 2, 4)
    project.wait_for_rounds(2)

    script.write_text("0 pause 1 for 8\n0 cut 3 for 8\n")
    script.chmod(0o644)
    override = tmp_path / "override.yml"
    mount = {"type": "bind", "source": str(script), "target": "/etc/grapevine/chaos.txt", "read_only": True}
    override.write_text(json.dumps({"services": {"chaos": {"volumes": [mount]}}}))
    project.files = [override]
    project.compose("--profile", "chaos", "up", "--detach", "--no-build", "--no-deps", "chaos")
    wait_until(lambda: project.inspect(1)["State"]["Paused"], 30, "peer 1 is paused")
    wait_until(lambda: not project.inspect(3)["NetworkSettings"]["Networks"], 30, "peer 3 is cut off")
    project.wait_for_rounds(0, 2, rounds=5)
    wait_until(
        lambda: "cut of peer 3 is over" in project.compose("--profile", "chaos", "logs", "chaos"),
        120,
        "chaos reconnects peer 3",
    )
    project.wait_for_rounds(0, 1, 2, 3, rounds=20)
    wait_until_it_takes_part(project, 3, 4)
    for k in range(4):
        wait_until(lambda k=k: project.inspect(k)["State"]["Health"]["Status"] == "healthy", 60, f"peer {k} is healthy")  # type: ignore[misc]


def test_a_run_continues_in_the_same_round_after_stop_and_start(project: Project) -> None:
    project.environment["GRAPEVINE_PEERS"] = "3"
    project.up()
    project.wait_for_rounds(0, 1, 2)
    project.compose("--profile", "cpu", "stop")
    last_rounds = re.findall(r"peer \d: (\d+) rounds", project.compose("--profile", "cpu", "logs"))
    assert len(last_rounds) == 3
    project.compose("--profile", "cpu", "start")
    wait_until(lambda: len(continued(project)) == 3, READY_SECONDS, "all peers continue")
    assert set(continued(project)) == {max(map(int, last_rounds))}
    project.wait_for_rounds(0, 1, 2)


def continued(project: Project) -> list[int]:
    """Return the rounds in which peers continued after a restart, one entry for each restart, as their logs report them."""
    logs = project.compose("--profile", "cpu", "logs", "peer")
    return [int(round) for round in re.findall(r"it continues in round (\d+)", logs)]


def test_peers_share_batches_again_after_they_restarted_one_by_one(project: Project) -> None:
    """All three peers are restarted, one after the other: two regularly, and the third one is killed. After each restart, all peers must
    train, and at the end each must take part in the steps."""
    project.environment["GRAPEVINE_PEERS"] = "3"
    project.environment["GRAPEVINE_STRAGGLER"] = "0=1x"  # a straggler may get no shard
    project.environment |= LONG_STEPS
    project.up()
    project.wait_for_rounds(0, 1, 2)
    for peer, actions in enumerate((["restart"], ["restart"], ["kill", "start"])):
        before = project.rounds((peer + 1) % 3)
        for action in actions:
            docker(action, project.container(peer))
        wait_until(lambda count=peer + 1: len(continued(project)) == count, READY_SECONDS, f"peer {peer} continues")  # type: ignore[misc]
        assert max(continued(project)) >= before
        project.wait_for_rounds(0, 1, 2)
    for peer in range(3):
        wait_until_it_takes_part(project, peer, 3)


def wait_until_it_takes_part(project: Project, peer: int, num_peers: int) -> None:
    """Wait until a peer is connected to all others, and then until its samples are in a further step."""

    def value(name: str, label: str) -> float:
        found = re.search(
            rf'^{name}{{.*"{label}".*}} (.+)$', project.fetch("http://127.0.0.1:9100/metrics", peer), re.M
        )
        assert found
        return float(found[1])

    wait_until(lambda: value("grapevine_peers", "alive") == num_peers, 120, f"peer {peer} reaches all others")
    before = value("grapevine_samples_total", "applied")
    wait_until(lambda: value("grapevine_samples_total", "applied") > before, 120, f"peer {peer} computes its parts")


def test_chaos_undoes_its_faults_when_it_stops(project: Project, tmp_path: Path) -> None:
    """The service `chaos` has paused a peer for one hour. If the user stops the service during this time, it must let the peer continue."""
    project.environment["GRAPEVINE_PEERS"] = "2"
    project.up()
    script = tmp_path / "chaos.txt"
    script.write_text("0 pause 1 for 3600\n")
    override = tmp_path / "override.yml"
    mount = {"type": "bind", "source": str(script), "target": "/etc/grapevine/chaos.txt", "read_only": True}
    override.write_text(json.dumps({"services": {"chaos": {"volumes": [mount]}}}))
    project.files = [override]
    project.compose("--profile", "chaos", "up", "--detach", "--no-build", "--no-deps", "chaos")
    wait_until(lambda: project.inspect(1)["State"]["Paused"], 30, "peer 1 is paused")
    project.compose("--profile", "chaos", "stop", "chaos")
    assert not project.inspect(1)["State"]["Paused"]
    project.wait_for_rounds(0, 1)


def test_prometheus_finds_all_peers(project: Project) -> None:
    """In docker compose, Prometheus must find the peers by itself, and evaluate its rules without errors."""
    needs_image(os.environ.get("PROMETHEUS_IMAGE", "prom/prometheus:v2.42.0"))
    project.environment["GRAPEVINE_PEERS"] = "3"
    project.up("peer", "prometheus")

    def query(expr: str) -> list[dict[str, object]]:
        found = json.loads(project.fetch(f"http://prometheus:9090/api/v1/query?query={expr}"))
        result = found["data"]["result"]
        assert isinstance(result, list)
        return result

    wait_until(lambda: len(query("grapevine_round%3E0")) == 3, 60, "Prometheus scrapes three peers")
    rules = json.loads(project.fetch("http://prometheus:9090/api/v1/rules"))["data"]["groups"]
    assert rules
    assert not [rule["lastError"] for group in rules for rule in group["rules"] if rule.get("lastError")]


def needs_image(name: str) -> None:
    """Skip the test if the Docker engine does not have this image and can't download it."""
    try:
        docker("image", "inspect", name)
    except AssertionError:
        try:
            docker("pull", "--quiet", name, timeout=300)
        except AssertionError as error:
            pytest.skip(f"SKIPPED: the engine has no image {name} and can't pull it: {str(error)[-200:]}")
