"""Follows docs/gossip-tutorial.md with a real Docker engine and Prometheus, under another project name and without Grafana."""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest
from safetensors.numpy import load_file

from tests.docker.engine import BUILD_SECONDS, READY_SECONDS, ROOT, Project, output_of, wait_until
from tests.docker.test_cluster import needs_image

TUTORIAL = (ROOT / "docs/gossip-tutorial.md").read_text()


class Reader:
    """Runs the shell blocks of the tutorial in their order, and sends queries to its Prometheus."""

    def __init__(self, environment: dict[str, str]) -> None:
        self.project = Project(f"gv-{os.getpid()}-tutorial")
        self.model = ROOT / f"{self.project.name}.safetensors"
        self.blocks: list[str] = re.findall(r"```sh\n(.+?)```", TUTORIAL.replace("tutorial", self.project.name), re.S)
        self._exports = self.blocks[0].splitlines()[0]
        self._environment = os.environ | environment

    def run_next(self) -> str:
        done = subprocess.run(
            ["sh", "-ec", f"{self._exports}\n{self.blocks.pop(0)}"],
            cwd=ROOT,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=BUILD_SECONDS,
            check=False,
        )
        assert done.returncode == 0, output_of(done)
        return done.stdout

    def query(self, expression: str) -> dict[str, float]:
        """Return the values of a query, by the value of their only label."""
        reply = json.loads(self.project.fetch(f"http://prometheus:9090/api/v1/query?query={quote(expression)}"))
        values = {"".join(each["metric"].values()): float(each["value"][1]) for each in reply["data"]["result"]}
        print(expression, values)  # noqa: T201 - shown if the test failed
        return values

    def wait_for_rounds(self, run: str, rounds: int) -> None:
        expression = f'sum by (peer) (grapevine_round{{run="{run}"}} > {rounds})'
        wait_until(lambda: len(self.query(expression)) == 4, READY_SECONDS, f"all peers of {run} train")


@pytest.fixture
def reader(image: str, tmp_path: Path) -> Iterator[Reader]:
    needs_image(os.environ.get("PROMETHEUS_IMAGE", "prom/prometheus:v2.42.0"))
    (override := tmp_path / "override.yml").write_text("services: {grafana: {profiles: !override [unused]}}")
    made = Reader({"PEER_IMAGE": image, "COMPOSE_FILE": f"{ROOT / 'docker-compose.yml'}:{override}"})
    try:
        yield made
    finally:
        print(made.project.compose("--profile", "*", "logs", "--tail", "60"))  # noqa: T201 - shown if the test failed
        made.project.remove()
        made.model.unlink(missing_ok=True)


@pytest.mark.docker
@pytest.mark.timeout(2400)
def test_each_step_shows_what_the_tutorial_says(reader: Reader) -> None:
    idle, speed, traffic, neighbours = re.findall(r"```promql\n(.+?)\n```", TUTORIAL)

    def ratio(expression: str, one: str, other: str) -> float:
        values = reader.query(expression)
        return values[one] / values[other]

    def only_the_straggler_is_busy() -> bool:
        values = reader.query(idle)
        return values["0"] < 0.2 and min(values[peer] for peer in "123") > 0.6

    reader.run_next()
    assert "dpsgd" in reader.run_next()
    reader.wait_for_rounds("barrier", 20)
    wait_until(only_the_straggler_is_busy, READY_SECONDS, "the others wait for peer 0")

    reader.run_next()
    reader.wait_for_rounds("non-blocking", 40)
    wait_until(lambda: ratio(speed, "non-blocking", "barrier") > 2, READY_SECONDS, "rounds are faster")

    reader.run_next()
    reader.wait_for_rounds("matcha", 40)
    wait_until(lambda: 0.4 < ratio(traffic, "matcha", "non-blocking") < 0.6, READY_SECONDS, "MATCHA sends half")

    reader.run_next()
    wait_until(lambda: reader.query(neighbours).keys() == {"0", "3"}, READY_SECONDS, "the ring closes")
    missed = reader.project.rounds(1)
    reader.run_next()
    wait_until(lambda: reader.query(neighbours).keys() == {"0", "2"}, READY_SECONDS, "peer 2 rejoins")
    assert reader.project.rounds(2) > missed

    assert "the mean of 4 of 4 peers" in reader.run_next()
    assert load_file(reader.model)
    assert not reader.blocks


def test_the_dashboards_and_panels_of_the_tutorial_exist() -> None:
    dashboards = [json.loads(path.read_text()) for path in ROOT.glob("docker/grafana/provisioning/dashboards/*.json")]
    titles = {each["uid"]: {panel["title"] for panel in each["panels"]} for each in dashboards}
    linked = {title for uid in re.findall(r"/d/([\w-]+)", TUTORIAL) for title in titles[uid]}
    assert set() < set(re.findall(r"(?<!\*)\*(\w[\w ]+)\*(?!\*)", TUTORIAL)) <= linked
