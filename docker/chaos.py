"""Injects faults into the peers of a compose project: kills, pauses and network failures, as a script describes.

    chaos.py [SCRIPT] [--project NAME]

Each line of a script is one action; `#` begins a comment:

    20   kill   2            20 s after the start: kill the process of peer 2; docker compose restarts the container
    45   pause  1  for 15    freeze peer 1 for 15 s: it neither computes nor answers
    75   cut    3  for 20    disconnect peer 3 from the network for 20 s
    120  repeat              begin again at 0

When the program ends, it first undoes all pauses and cuts that have not ended.

The program controls the Docker engine through its Unix socket (DOCKER_HOST, or /var/run/docker.sock). A PROCESS THAT CAN WRITE TO THIS
SOCKET HAS ROOT RIGHTS ON THE HOST. So docker compose starts this program only with the profile `chaos`, without a network and without other
privileges. The program changes only the containers of SERVICES in one project. It uses only the standard library.
"""

import argparse
import http.client
import json
import os
import signal
import socket
import sys
import time
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

SERVICES = ("peer", "peer-gpu")
ENGINE_SECONDS = 30.0  # the time limit for a response of the engine
SCRIPT = Path(__file__).with_name("chaos.txt")


class ChaosError(Exception):
    """The fault script is invalid, or an action failed. The message is meant for the user."""


@dataclass(frozen=True, slots=True)
class Action:
    """A fault to inject, parsed from one line of a script.

    Attributes:
        at: Start time, in seconds since the script began.
        name: kill, pause, cut or repeat.
        peer: Id of the target peer, or -1 for `repeat`.
        seconds: Duration of a pause or cut.
    """

    at: float
    name: str
    peer: int = -1
    seconds: float = 0.0


def parse(text: str) -> list[Action]:
    """Return the actions in the text of a script. Raises ChaosError if a line is not valid. The message contains the number of the line."""
    actions: list[Action] = []
    for number, line in enumerate(text.splitlines(), start=1):
        words = line.partition("#")[0].split()
        if not words:
            continue
        try:
            actions.append(_action(words))
        except ValueError, IndexError:
            raise ChaosError(
                f"line {number}: {line.strip()!r} is not valid; write SECONDS kill PEER, SECONDS pause PEER for SECONDS, "
                "SECONDS cut PEER for SECONDS, or SECONDS repeat"
            ) from None
        if len(actions) > 1 and (actions[-2].name == "repeat" or actions[-1].at < actions[-2].at):
            raise ChaosError(f"line {number}: sort the actions by their seconds, with `repeat` as the last one")
    if not actions:
        raise ChaosError("the script has no actions")
    return actions


def _action(words: list[str]) -> Action:
    """Parse the words of one line. Raise ValueError or IndexError if they are invalid."""
    at, name, *rest = float(words[0]), *words[1:]
    if not 0 <= at < 1e9:
        raise ValueError
    if name == "repeat" and not rest and at > 0:
        return Action(at, name)
    peer = int(rest[0])
    if name == "kill" and len(rest) == 1 and peer >= 0:
        return Action(at, name, peer)
    seconds = float(rest[2])
    if name in ("pause", "cut") and rest[1] == "for" and len(rest) == 3 and peer >= 0 and 0 < seconds < 1e9:
        return Action(at, name, peer, seconds)
    raise ValueError


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("engine", timeout=ENGINE_SECONDS)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


class Engine:
    """A client for the Docker engine's Unix socket at `path`. All methods raise ChaosError on failure."""

    def __init__(self, path: str) -> None:
        self._path = path

    def _request(self, method: str, path: str, body: object = None) -> Any:
        connection = _UnixConnection(self._path)
        try:
            text = None if body is None else json.dumps(body)
            connection.request(method, path, text, {"Content-Type": "application/json"})
            response = connection.getresponse()
            content = response.read()
        except OSError as error:
            raise ChaosError(f"can't connect to the Docker engine at {self._path}: {error.strerror or error}") from None
        finally:
            connection.close()
        if response.status >= 300:
            raise ChaosError(
                f"the Docker engine refused {method} {path}: {response.status} {content.decode(errors='replace').strip()}"
            )
        return json.loads(content) if content.startswith((b"{", b"[")) else content

    def peers(self, project: str) -> dict[int, str]:
        """Return the container id of each peer in a compose project, by peer id. Stopped containers are included."""
        label = json.dumps({"label": [f"com.docker.compose.project={project}", "com.docker.compose.oneoff=False"]})
        containers = self._request("GET", f"/containers/json?all=1&filters={urllib.parse.quote(label)}")
        labels = {container["Id"]: container["Labels"] for container in containers}
        return {
            int(each["com.docker.compose.container-number"]) - 1: container
            for container, each in labels.items()
            if each["com.docker.compose.service"] in SERVICES
        }

    def kill(self, container: str) -> None:
        """Kill all processes of a container except the first one, with a command that runs inside the container.

        The engine then sees a crash and restarts the container. It would not restart the container if this program killed it through the
        API of the engine.
        """
        body = {"Cmd": ["sh", "-c", "kill -9 -1 2>&- || echo none"], "AttachStdout": True, "AttachStderr": True}
        command = self._request("POST", f"/containers/{container}/exec", body)
        if b"none" in self._request("POST", f"/exec/{command['Id']}/start", {"Detach": False}):
            raise ChaosError("the container runs only its init process, which can't be killed from inside")

    def pause(self, container: str) -> Callable[[], None]:
        """Freeze all processes of a container. Return a function that lets them continue."""
        self._request("POST", f"/containers/{container}/pause")
        return lambda: self._request("POST", f"/containers/{container}/unpause")

    def cut(self, container: str) -> Callable[[], None]:
        """Disconnect a container from all its networks. Return a function that connects it again. Afterwards the container has the same
        names as before, but perhaps another address."""
        networks = self._request("GET", f"/containers/{container}/json")["NetworkSettings"]["Networks"]
        for name in networks:
            self._request("POST", f"/networks/{name}/disconnect", {"Container": container, "Force": True})

        def connect() -> None:
            for name, network in networks.items():
                endpoint = {"Container": container, "EndpointConfig": {"Aliases": network.get("Aliases")}}
                self._request("POST", f"/networks/{name}/connect", endpoint)

        return connect


class Chaos:
    """Runs a fault script against the peers of a compose project, and passes a message for each action to `log`."""

    def __init__(self, engine: Engine, project: str, log: Callable[[str], None] = print) -> None:
        self._engine = engine
        self._project = project
        self._log = log
        self._faults: dict[tuple[str, int], tuple[float, Callable[[], None]]] = {}  # (action, peer) -> (its end, undo)

    def run(self, actions: list[Action]) -> None:
        """Carry out the actions, and wait until all pauses and cuts have ended. If the script ends with `repeat`, never return."""
        started_at = time.monotonic()
        while True:
            for action in actions:
                self._wait_until(started_at + action.at)
                if action.name != "repeat":
                    self._start(action)
            if actions[-1].name != "repeat":
                break
            started_at += actions[-1].at
        while self._faults:
            self._wait_until(min(end for end, _ in self._faults.values()))

    def undo_all(self) -> None:
        """End all pauses and cuts that are still in effect."""
        for name, peer in list(self._faults):
            self._undo(name, peer)

    def _wait_until(self, when: float) -> None:
        """Sleep until the time `when`. End the pauses and cuts whose time is over meanwhile."""
        while True:
            next_end = min([when, *(end for end, _ in self._faults.values())])
            time.sleep(max(next_end - time.monotonic(), 0))
            for (name, peer), (end, _) in list(self._faults.items()):
                if end <= next_end:
                    self._undo(name, peer)
            if next_end >= when:
                return

    def _start(self, action: Action) -> None:
        """Carry out one action. If it is not possible, log the reason and continue."""
        try:
            container = self._engine.peers(self._project).get(action.peer)
            if container is None:
                raise ChaosError(f"project {self._project!r} has no such peer")
            if (action.name, action.peer) in self._faults:
                raise ChaosError(f"the previous {action.name} has not ended yet")
            if action.name == "kill":
                self._engine.kill(container)
            else:
                undo = self._engine.pause(container) if action.name == "pause" else self._engine.cut(container)
                self._faults[action.name, action.peer] = (time.monotonic() + action.seconds, undo)
            self._log(f"{action.name} peer {action.peer}" + (f" for {action.seconds:g} s" if action.seconds else ""))
        except ChaosError as error:
            self._log(f"{action.name} peer {action.peer} failed: {error}")

    def _undo(self, name: str, peer: int) -> None:
        _, undo = self._faults.pop((name, peer))
        try:
            undo()
            self._log(f"{name} of peer {peer} is over")
        except ChaosError as error:
            self._log(f"{name} of peer {peer} could not be undone: {error}")


def socket_path(docker_host: str) -> str:
    """Return the Unix socket path for a value of DOCKER_HOST. Raise ChaosError for other kinds of address."""
    if not docker_host:
        return "/var/run/docker.sock"
    if not docker_host.startswith("unix://"):
        raise ChaosError(f"DOCKER_HOST is {docker_host}, but this program supports only unix:// addresses")
    return docker_host.removeprefix("unix://")


def _stop(signum: int, frame: object) -> None:
    sys.exit(0)  # runs the `finally` block in `main`


def main() -> None:
    parser = argparse.ArgumentParser(description="Kill, pause and disconnect peers of a compose project.")
    parser.add_argument(
        "script",
        nargs="?",
        type=Path,
        default=SCRIPT,
        metavar="SCRIPT",
        help=f"a file with actions (default: {SCRIPT.name} in the folder of this program)",
    )
    parser.add_argument("--project", default="grapevine", metavar="NAME", help="compose project (default: grapevine)")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, _stop)
    signal.signal(signal.SIGINT, _stop)
    try:
        engine = Engine(socket_path(os.environ.get("DOCKER_HOST", "")))
        actions = parse(options.script.read_text("utf-8-sig", errors="replace"))
        chaos = Chaos(
            engine, options.project, log=lambda text: print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)
        )
        try:
            chaos.run(actions)
        finally:
            chaos.undo_all()
    except OSError as error:
        sys.exit(f"chaos: {error.filename or ''}: {error.strerror or error}")
    except ChaosError as error:
        sys.exit(f"chaos: {error}")


if __name__ == "__main__":
    main()
