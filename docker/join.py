"""Finds the peer id of a container, the addresses of all peers and their secret, for task.py and script.py.

Docker compose can start several containers of the same service. They are called replicas, and their names are PROJECT-SERVICE-1, -2, and so
on. Replica k is peer k - 1. The peers use the container names as addresses, because a container keeps its name when it restarts with
another IP address. The program finds the replicas through the DNS server of the Docker engine:

- The name of the service resolves to the addresses of all running replicas.
- The reverse lookup of an address returns the name of its container.

To count the replicas, it waits until the same ones have been running for STABLE_SECONDS, and takes their highest number.

The first peer creates the secret of the cluster in a volume, unless the user sets GRAPEVINE_SECRET or GRAPEVINE_SECRET_FILE. The program
also writes the read token of the cluster to a volume, where Prometheus reads it.

The program runs at every start of a container, so it imports little.
"""

import re
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from grapevine.security.secret import VARIABLE, private_file, read_token, split_secrets
from grapevine.system.output import write_atomically
from grapevine.system.text_file import read_text

TOKEN_FILE = Path("/token/read")  # Prometheus reads it
LOOKUP_SECONDS = 0.25  # the pause between two DNS lookups
STABLE_SECONDS = 3.0  # longer than the 0.3 s that the Docker engine needs between two replicas
TIMEOUT_SECONDS = 60.0  # the time limit for finding all peers
_REPLICA = re.compile(r"(?P<prefix>[a-zA-Z0-9][a-zA-Z0-9_.-]*[-_])(?P<number>[1-9][0-9]*)")

CONFIG, ABSENT = 2, 4  # exit codes, docs/reference/exit-codes.md


class CannotJoin(Exception):
    """The peer cannot start. Carries a message for the user and the exit code."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


def replica(container: str) -> tuple[str, int]:
    """Split a container name into a prefix and its number. For example, "grapevine-peer-3" and "grapevine-peer-3.grapevine_default"
    both give ("grapevine-peer-", 3). Raises CannotJoin if the name has no number."""
    name = container.partition(".")[0]
    found = _REPLICA.fullmatch(name)
    if found is None:
        raise CannotJoin(
            CONFIG,
            f"the name of container {name!r} must end with a number: remove `container_name` from the compose file",
        )
    return found["prefix"], int(found["number"])


def find_replicas(service: str) -> frozenset[str]:
    """Return the names of all running containers of a compose service."""
    try:
        addresses = socket.getaddrinfo(service, None, socket.AF_INET, socket.SOCK_STREAM)
    except OSError:
        return frozenset()
    names = (name_of(str(address[0])) for *_, address in addresses)
    return frozenset(name for name in names if name)


def name_of(address: str) -> str:
    """Return the name of the container that has this IP address, or "" if there is none."""
    # Use only DNS. /etc/hosts would return the id of this container, and not its name.
    answer = subprocess.run(
        ["getent", "-s", "dns", "hosts", address], capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
    )
    words = answer.stdout.split()
    return words[1].partition(".")[0] if len(words) > 1 else ""


def own_name() -> str:
    return name_of(socket.gethostbyname(socket.gethostname()))


def find_peers(
    service: str,
    peers: int | None,
    find: Callable[[str], frozenset[str]] = find_replicas,
    own: Callable[[], str] = own_name,
    now: Callable[[], float] = time.monotonic,
    wait: Callable[[float], None] = time.sleep,
    *,
    can_grow: bool = False,
) -> tuple[int, list[str]]:
    """Discover the peer containers of a service.

    Args:
        peers: The number of peers to wait for, or None to count them. A restarted peer must not wait forever for a stopped one, so the wait
            also ends once no container has started or stopped for STABLE_SECONDS.
        can_grow: Whether the number of this replica may exceed `peers`.

    Returns:
        The id of this container's peer, and all container names ordered by peer id.

    Raises:
        CannotJoin: Discovery timed out, or the replicas do not match the configuration.
    """
    began = since = now()
    seen: frozenset[str] = frozenset()
    while True:
        name, found = own(), find(service)
        if found != seen:
            seen, since = found, now()
        late = now() - began >= TIMEOUT_SECONDS
        if name and name in seen:
            number, numbers = _numbers(service, name, seen)
            if peers is not None and number > peers and not can_grow:
                raise CannotJoin(
                    CONFIG,
                    f"this is replica {number} of {service!r}, but GRAPEVINE_PEERS is {peers}: "
                    "set it to the number of replicas, or do not set it; "
                    "if the number has changed, run `docker compose rm --stop --force` before `up`",
                )
            is_complete = peers is not None and set(range(1, peers + 1)) <= numbers
            if is_complete or now() - since >= STABLE_SECONDS:
                prefix = replica(name)[0]
                return number - 1, [f"{prefix}{k}" for k in range(1, (peers or max(numbers)) + 1)]
        if late:
            raise CannotJoin(
                ABSENT,
                f"the replicas of {service!r} kept changing for {TIMEOUT_SECONDS:g} s: {', '.join(sorted(seen))}"
                if name in seen
                else f"this container is not among the replicas of {service!r} ({', '.join(sorted(seen)) or 'no such service'})",
            )
        wait(LOOKUP_SECONDS)


def _numbers(service: str, name: str, seen: frozenset[str]) -> tuple[int, set[int]]:
    """Return the replica numbers of the container `name` and of all containers in `seen`. Raise CannotJoin if ids would collide."""
    prefix, number = replica(name)
    replicas = {container: replica(container) for container in seen}
    others = sorted(container for container, (other_prefix, _) in replicas.items() if other_prefix != prefix)
    if others:
        raise CannotJoin(
            CONFIG,
            f"{others[0]} also has the DNS name {service!r}, so two containers would get the same id: start only one service with peers",
        )
    return number, {k for _, k in replicas.values()}


def given_peers(environment: Mapping[str, str]) -> int | None:
    """Return the number of peers that the user has set with GRAPEVINE_PEERS, or None. Raises CannotJoin."""
    text = environment.get("GRAPEVINE_PEERS", "")
    if not text:
        return None
    if not text.isdecimal() or int(text) < 1:
        raise CannotJoin(CONFIG, f"GRAPEVINE_PEERS must be a number of peers, at least 1, not {text!r}")
    return int(text)


def secret_options(environment: Mapping[str, str], token_file: Path = TOKEN_FILE) -> list[str]:
    """Return the options that give the peer the secret of its cluster. Also write the read token to a file, so that Prometheus can read the
    metrics. Raises CannotJoin."""
    file = environment.get("GRAPEVINE_SECRET_FILE")
    options: list[str] = []
    try:
        if not file and not environment.get(VARIABLE):
            file = str(private_file())
            options = ["--secret-file", file]
        secret = split_secrets(read_text(Path(file)) if file else environment[VARIABLE])
        if secret:
            write_atomically(token_file, read_token(secret[0]).encode())
    except OSError as error:
        raise CannotJoin(CONFIG, f"{error.filename}: {error.strerror}") from None
    return options


def page_options(peer: int, environment: Mapping[str, str]) -> list[str]:
    """Return the `--page` option with this peer's host port from the range METRICS_PORTS, which docker/pages.py forwards."""
    first, _, last = environment.get("METRICS_PORTS", "").partition("-")
    port = int(first or 0) + peer
    return ["--page", f"http://127.0.0.1:{port}/"] if first and port <= int(last or first) else []
