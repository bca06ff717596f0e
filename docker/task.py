"""The entry point of a container that trains a task: it finds the id of its peer, and runs `grapevine peer`.

    python -P -m grapevine_docker.task SERVICE PORT [option of grapevine peer ...]

A run has the initial size GRAPEVINE_PEERS. Without this variable, a container takes the size from the running containers, or from its own
last start, or else counts the replicas. A replica with a higher number joins as an added peer, so `--scale` works during the training.
"""

import fcntl
import os
import socket
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path

from grapevine.system.text_file import parse_toml, read_text

from . import join
from .supervisor import Attempt, Supervisor, run_process

#: Each container stores the initial size of the run here, under its host name. It locks this file while its peer runs.
SIZES = Path("/checkpoints/containers")
DEMO_FILE = Path("/etc/grapevine/demo.toml")
#: The options that Compose sets, and what the user can change instead.
RESERVED = {
    "GRAPEVINE_PEER": "each container gets its own id",
    "GRAPEVINE_ADDRESSES": "the containers find each other",
    "GRAPEVINE_LISTEN": "PEER_PORTS sets the ports on the host",
    "GRAPEVINE_METRICS_PORT": "METRICS_PORTS sets the ports on the host",
}


def variables_of(file: Path | None) -> dict[str, str]:
    """Return the options of a config file as environment variables. Raises CannotJoin."""
    try:
        values = parse_toml(read_text(file)) if file else {}
    except (OSError, ValueError) as error:
        raise join.CannotJoin(join.CONFIG, f"{file}: {error}") from None
    return {
        f"GRAPEVINE_{name.upper()}": ";".join(map(str, value)) if isinstance(value, list) else str(value)
        for name, value in values.items()
    }


def peer_environment(given: Mapping[str, str], in_file: Mapping[str, str], demo: Mapping[str, str]) -> dict[str, str]:
    """Return the user's variables, with the demo's settings as defaults if no task is named. Raises CannotJoin."""
    for name in sorted(RESERVED.keys() & given.keys()):
        raise join.CannotJoin(join.CONFIG, f"unset {name}: with Compose, {RESERVED[name]}")
    if "GRAPEVINE_TASK" not in (*given, *in_file):
        defaults = {name: text for name, text in demo.items() if name not in in_file}
        if {**in_file, **given}.get("GRAPEVINE_OPTIMIZER", "sgd") not in ("sgd", "momentum"):
            defaults.pop("GRAPEVINE_LR", None)  # the demo's rate is for SGD
        return {**defaults, **given}
    return dict(given)


def stored_size(file: Path) -> int | None:
    try:
        return int(file.read_text())
    except OSError, ValueError:
        return None


def live_size(folder: Path) -> int | None:
    """Return the size that a running container holds, if there is one."""
    for file in sorted(folder.glob("*")):
        with file.open() as opened:
            try:
                fcntl.flock(opened, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return stored_size(file)
    return None


@contextmanager
def holding_size(file: Path, size: int) -> Iterator[None]:
    """Store the size of the run, and offer it to new containers during the `with` block. Raises CannotJoin."""
    try:
        if stored_size(file) != size:
            file.parent.mkdir(exist_ok=True)
            file.write_text(str(size))
    except OSError as error:
        raise join.CannotJoin(join.CONFIG, f"{file}: {error.strerror}") from None
    with file.open() as opened:
        fcntl.flock(opened, fcntl.LOCK_EX)
        yield


def command(peer: int, size: int, prefix: str, port: int, options: list[str]) -> list[str]:
    """Return the command that starts a peer. The name of a container is `prefix` and its number."""
    addresses = [word for k in range(max(size, peer + 1)) for word in ("--address", f"{prefix}{k + 1}:{port}")]
    identity = ["--peer", str(peer), "--peers", str(size), "--listen", f"0.0.0.0:{port}", *addresses]
    return [sys.executable, "-P", "-m", "grapevine", "peer", *identity, *options]


def quorum_options(size: int, num_running: int, settings: Mapping[str, str]) -> list[str]:
    """Return the options that let a run resume after it was scaled down below its majority. One engine can't have a second half."""
    is_free = "GRAPEVINE_MIN_PEERS" not in settings and settings.get("GRAPEVINE_PARTITION") != "own"
    return ["--min-peers", str(num_running)] if is_free and 0 < num_running <= size // 2 else []


def train(service: str, port: int, options: list[str]) -> Attempt:
    """Run the peer of this container. Raises CannotJoin."""
    in_file = variables_of(next((Path(path) for flag, path in pairwise(options) if flag == "--config"), None))
    environment = peer_environment(os.environ, in_file, variables_of(DEMO_FILE if DEMO_FILE.exists() else None))
    settings, own = in_file | environment, SIZES / socket.gethostname()
    options, earlier = [*options, *join.secret_options(os.environ)], stored_size(own)
    with ExitStack() as held:
        # A known size is offered at once, because new containers may be counting the replicas now.
        if size := join.given_peers(os.environ) or live_size(SIZES) or earlier:
            held.enter_context(holding_size(own, size))
        peer, names = join.find_peers(service, size, can_grow=True)
        if size is None:
            size = live_size(SIZES) or len(names)
            held.enter_context(holding_size(own, size))
        if earlier:
            options += quorum_options(size, len(join.find_replicas(service)), settings)
        if "GRAPEVINE_PAGE" not in settings:
            options += join.page_options(peer, os.environ)
        attempt = run_process(command(peer, size, join.replica(names[0])[0], port, options), environment)
    if peer >= size and attempt.code == join.CONFIG:
        advice = "set GRAPEVINE_PEERS instead of --scale; all peers then restart from their checkpoints"
        print(f"grapevine: if the run can't grow beyond {size} peers, {advice}", file=sys.stderr)
    return attempt._replace(has_checkpoints="GRAPEVINE_CHECKPOINT" in settings)


def main(arguments: list[str]) -> int:
    if len(arguments) < 2 or not arguments[1].isdecimal():
        sys.exit("usage: python -m grapevine_docker.task SERVICE PORT [option of grapevine peer ...]")
    service, port, *options = arguments
    return Supervisor(SIZES / f"{socket.gethostname()}.json").run(lambda: train(service, int(port), options))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
