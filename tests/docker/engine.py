"""Run docker commands and clusters in docker compose, for tests that need a real Docker engine."""

import functools
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
#: The name of the image that the tests build. They do not delete it, so that the next run does not download PyTorch again.
IMAGE = "grapevine:test"
BUILD_SECONDS = 1500
READY_SECONDS = 400.0


def output_of(done: subprocess.CompletedProcess[str]) -> str:
    """Return the exit code of a command and the end of both its outputs. Either of them may have the reason for a failure."""
    return f"exit code {done.returncode}\nstdout: {done.stdout[-3000:]}\nstderr: {done.stderr[-3000:]}"


@functools.cache
def missing_tool() -> str:
    """Return a text that says why Docker can't be used on this machine. It is empty if Docker can be used."""
    if shutil.which("docker") is None:
        return "there is no command `docker`"
    for words in (("version", "--format", "{{.Server.Version}}"), ("compose", "version"), ("buildx", "version")):
        try:
            done = subprocess.run(["docker", *words], capture_output=True, text=True, timeout=20, check=False)
        except subprocess.TimeoutExpired:
            return f"`docker {words[0]}` did not finish within 20 s"
        if done.returncode != 0:
            return f"`docker {words[0]}`: {' '.join(output_of(done).split())}"
    return ""


def needs_engine() -> None:
    """Skip the test if there is no Docker engine."""
    if reason := missing_tool():
        pytest.skip(f"SKIPPED: the image and the cluster were not tested, because Docker is not available: {reason}")


def docker(*words: str, timeout: float = 60, environment: dict[str, str] | None = None) -> str:
    """Run a docker command and return its standard output. If the command fails, fail the test and show the output. timeout: in seconds.
    environment: additional environment variables."""
    done = subprocess.run(
        ["docker", *words],
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
        cwd=ROOT,
        env={**os.environ, **(environment or {})},
    )
    assert done.returncode == 0, f"docker {' '.join(words)}: {output_of(done)}"
    return done.stdout


def engine_socket() -> str:
    """Return the path of the Unix socket through which programs control the Docker engine."""
    endpoint = docker("context", "inspect", "--format", "{{.Endpoints.docker.Host}}").strip()
    return os.environ.get("DOCKER_HOST", endpoint).removeprefix("unix://")


@dataclass(slots=True)
class Project:
    """A cluster in docker compose, and methods that control it. name: the name of the compose project. environment: variables for the
    compose file. files: compose files in addition to docker-compose.yml."""

    name: str
    environment: dict[str, str] = field(default_factory=dict)
    files: Sequence[Path] = ()

    def compose(self, *words: str, timeout: float = 60) -> str:
        files = [w for file in (ROOT / "docker-compose.yml", *self.files) for w in ("--file", str(file))]
        variables = {"PEER_IMAGE": IMAGE, "DOCKER_SOCKET": engine_socket(), **self.environment}
        return docker("compose", *files, "--project-name", self.name, *words, timeout=timeout, environment=variables)

    def up(self, *words: str) -> None:
        """Start the peers' containers, and wait until they are healthy. words: additional options, or the services to start."""
        options = ["--detach", "--wait", "--no-build", "--wait-timeout", str(int(READY_SECONDS)), *words]
        self.compose("--profile", "cpu", "up", *options, timeout=READY_SECONDS + 30)

    def container(self, peer: int) -> str:
        return f"{self.name}-peer-{peer + 1}"

    def inspect(self, peer: int) -> dict[str, Any]:
        (found,) = json.loads(docker("inspect", self.container(peer)))
        assert isinstance(found, dict)
        return found

    def execute(self, peer: int, *words: str, timeout: float = 60) -> str:
        return docker("exec", self.container(peer), *words, timeout=timeout)

    def fetch(self, url: str, peer: int = 0) -> str:
        """Send an HTTP request from the container of a peer, and return the body of the response. It is not sent from this machine, because
        this may not be able to reach the ports of the containers."""
        program = (
            "import urllib.request as r; token = open('/token/read').read(); "
            f"print(r.urlopen(r.Request({url!r}, headers={{'Authorization': 'Bearer ' + token}}), timeout=5).read().decode())"
        )
        return self.execute(peer, "python", "-I", "-c", program)

    def metrics(self, peer: int) -> dict[str, float]:
        """Return the metrics of a peer by name. If a metric has several values with different labels, this is their sum."""
        sums: dict[str, float] = {}
        for line in self.fetch("http://127.0.0.1:9100/metrics", peer).splitlines():
            if line and not line.startswith("#"):
                name, _, value = line.rpartition(" ")
                name = name.partition("{")[0]
                sums[name] = sums.get(name, 0.0) + float(value)
        return sums

    def rounds(self, peer: int) -> float:
        return self.metrics(peer)["grapevine_round"]

    def identity(self, peer: int) -> tuple[int, int]:
        """Return what a peer reports in its metrics about its own id and about the number of peers."""
        found = re.search(
            r"^grapevine_run_info\{(.*)\} 1", self.fetch("http://127.0.0.1:9100/metrics", peer), re.MULTILINE
        )
        assert found
        labels = dict(re.findall(r'(\w+)="([^"]*)"', found[1]))
        return int(labels["peer"]), int(labels["peers"])

    def data_planes(self, peer: int) -> dict[int, str]:
        """Return how a peer sends vectors to each of its neighbours: "grpc" (over the network) or "local" (through shared memory). The keys
        are the ids of the neighbours."""
        page = self.fetch("http://127.0.0.1:9100/metrics", peer)
        found = re.findall(r"^grapevine_neighbor_info\{(.*)\} 1", page, re.MULTILINE)
        labels = [dict(re.findall(r'(\w+)="([^"]*)"', each)) for each in found]
        return {int(each["neighbor"]): each["data_plane"] for each in labels}

    def status(self, peer: int) -> dict[str, Any]:
        words = ["grapevine", "status", "127.0.0.1:7000", "--json", "--timeout", "60"]
        found = json.loads(self.execute(peer, *words, timeout=180))
        assert isinstance(found, dict)
        return found

    def wait_for_rounds(self, *peers: int, rounds: int = 10, seconds: float = 180.0) -> None:
        """Wait until each of these peers has finished `rounds` more rounds than now. Fail the test if this takes more than `seconds`."""
        before = {peer: self.rounds(peer) for peer in peers}
        for peer, round in before.items():
            until = round + rounds
            wait_until(lambda peer=peer, until=until: self.rounds(peer) >= until, seconds, f"peer {peer} continues")  # type: ignore[misc]

    def remove(self) -> None:
        self.compose("--profile", "*", "down", "--volumes", "--timeout", "5", "--remove-orphans", timeout=120)


def wait_until(condition: Callable[[], bool], seconds: float, what: str) -> None:
    """Wait until a condition is true. Fail the test if this takes more than `seconds`. what: describes the condition in the error message.
    If the condition raises an error, it is tried again, because a container may still be starting."""
    end = time.monotonic() + seconds
    last: object = ""
    while time.monotonic() < end:
        try:
            if condition():
                return
        except (AssertionError, KeyError, json.JSONDecodeError) as error:
            last = error
        time.sleep(0.5)
    raise AssertionError(f"did not happen within {seconds:g} s: {what}. Last error: {last}")


def run_chaos(project: Project, script: Path, timeout: float) -> str:
    """Disturb a cluster: run docker/chaos.py, which kills, pauses or disconnects peers as the file `script` says. Return its output."""
    done = subprocess.run(
        [sys.executable, str(ROOT / "docker" / "chaos.py"), str(script), "--project", project.name],
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
        env={**os.environ, "DOCKER_HOST": f"unix://{engine_socket()}"},
    )
    assert done.returncode == 0, output_of(done)
    return done.stdout
