"""Follows docs/tutorial.md: without its containers, and with a real Docker engine. Grafana does not start."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docker.engine import BUILD_SECONDS, ROOT, Project, output_of
from tests.docker.test_cluster import needs_image

TUTORIAL = (ROOT / "docs/tutorial.md").read_text()
_, LOOP, ONE_PEER, FOUR_PEERS, COMPOSE, COPY, PREDICT = re.findall(r"```sh\n(.+?)```", TUTORIAL, re.S)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "project").mkdir()
    for name, code in re.findall(r"Save this as `(\S+)`:\s+```python\n(.+?)```", TUTORIAL, re.S):
        (tmp_path / name).write_text(code)
    return tmp_path


def shell(commands: str, folder: Path, **variables: str) -> str:
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **variables}
    del environment["GRAPEVINE_SAVE"]
    done = subprocess.run(
        ["sh", "-ec", commands],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=BUILD_SECONDS,
        check=False,
    )
    assert done.returncode == 0, output_of(done)
    return done.stdout


def losses(output: str) -> list[float]:
    return [float(each) for each in re.findall(r"test loss +(\d+\.\d+)", output)]


def check_best_model(output: str, folder: Path) -> None:
    assert "stopped early: loss has not improved for 10 epochs" in output
    (best,) = re.findall(r"best model \(loss (\S+) in", output)
    assert losses(shell(PREDICT, folder)) == [pytest.approx(float(best), abs=2e-4)]
    assert float(best) == pytest.approx(0.55, abs=0.05)


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_the_steps_without_containers(folder: Path) -> None:
    assert losses(shell(LOOP, folder)) == [pytest.approx(0.72, abs=0.15)]
    one = shell(ONE_PEER, folder)
    assert losses(one)[-1] == pytest.approx(0.72, abs=0.15)
    assert "top3" in one
    four = shell(FOUR_PEERS, folder)
    assert "validation of the mean model" in four
    shutil.copy(folder / "grapevine-model.best.safetensors", folder / "project/best.safetensors")
    check_best_model(four, folder)


@pytest.mark.docker
@pytest.mark.timeout(2400)
def test_the_step_with_containers(folder: Path, image: str) -> None:
    needs_image(os.environ.get("PROMETHEUS_IMAGE", "prom/prometheus:v2.42.0"))
    project = Project(f"gv-{os.getpid()}-task")
    (override := folder / "override.yml").write_text("services: {grafana: {profiles: !override [unused]}}")
    commands = (COMPOSE + COPY).replace("tutorial", project.name)
    commands = re.sub(r"(\./)?project\b", str(folder / "project"), commands)
    try:
        output = shell(commands, ROOT, PEER_IMAGE=image, COMPOSE_FILE=f"{ROOT / 'docker-compose.yml'}:{override}")
    finally:
        project.remove()
    assert "0" in output.splitlines()
    check_best_model(output, folder)
