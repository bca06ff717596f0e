"""Reads the hosts of `--hosts` and `--hostfile`."""

import os
import re
from collections.abc import Iterable
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from grapevine.launch.node_lists import expand
from grapevine.system.address import is_ip_address
from grapevine.system.exit_codes import ConfigError
from grapevine.system.limits import MAX_PEERS, check_sizes
from grapevine.system.text_file import read_text

#: What follows the hosts of an entry in the files of DeepSpeed and Open MPI.
SLOTS: Final = re.compile(r"(?:\s+slots\s*=\s*([1-9]\d*))?(?:\s+max[_-]slots\s*=\s*\d+)?$")
#: An ssh destination. Except in a URL, a number after a colon is the process count, following MPICH.
HOST: Final = re.compile(
    r"(?P<url>ssh://)?(?!-)(?P<user>[^\s:/]+@)?(?P<name>\w[\w.+%/-]*|\[[\w:.%]+\]|(?:\w*:){2,}[\w.%]*)(?::(?P<number>[1-9]\d*))?"
)
#: In HOST:N, N is probably a port instead of a process count if it equals SSH_PORT or is at least LOWEST_PORT.
SSH_PORT, LOWEST_PORT = 22, 200


class Host(NamedTuple):
    """One entry of `--hosts` or `--hostfile`.

    Attributes:
        name: The ssh destination.
        slots: The number of processes, or None for one per GPU.
    """

    name: str
    slots: int | None = None


def parse_hosts(text: str) -> list[Host]:
    """Return the hosts of `--hosts`. Raise ConfigError."""
    if os.path.isfile(text) and re.search(r"/|hosts|nodes|file|\.txt$", text):
        raise ConfigError(f"--hosts: {text} is a file; write --hostfile {text}")
    return _parse(text.splitlines(), "--hosts")


def read_hostfile(path: Path) -> list[Host]:
    """Return the hosts of `--hostfile`. Raise ConfigError."""
    try:
        lines = read_text(path).splitlines()
    except OSError as error:
        raise ConfigError(f"--hostfile: can't read {path}: {error.strerror}") from None
    return _parse((line.partition("#")[0] for line in lines), f"--hostfile {path}")


def _parse(lines: Iterable[str], source: str) -> list[Host]:
    """Parse host entries. Following MPI, a repeated host gets one process per occurrence."""
    hosts: dict[str, int | None] = {}
    try:
        entries = (entry.strip() for line in lines if line for entry in expand(line) if entry.strip())
        found = [_host(entry) for entry in islice(entries, MAX_PEERS + 1)]
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None
    if sum(slots or 1 for _, slots in found) > MAX_PEERS:
        raise ConfigError(f"{source}: a run has at most {MAX_PEERS:,} peers")
    for name, slots in found:
        hosts[name] = (hosts[name] or 1) + (slots or 1) if name in hosts else slots
    if not hosts:
        raise ConfigError(f"{source}: there is no host")
    return [Host(*each) for each in hosts.items()]


def _host(entry: str) -> Host:
    """Parse one host entry. Raise ValueError if it is invalid."""
    check_sizes({"host": entry})
    word, slots, *_ = SLOTS.split(entry)
    found = HOST.fullmatch(word)
    if found is None or (re.search(r"[:\[]", found["name"]) and not is_ip_address(found["name"].strip("[]"))):
        raise ValueError(
            f"{entry!r} is not a host; write NAME, NAME:PROCESSES, NAME slots=PROCESSES or node[01-03], with commas between them"
        )
    if found["url"]:
        return Host(word, int(slots) if slots else None)
    name, number = (found["user"] or "") + found["name"].strip("[]"), int(found["number"] or 0)
    if number and (slots or number == SSH_PORT or number >= LOWEST_PORT):
        raise ValueError(
            f"in {entry!r}, {number} looks like a port, but a number after a colon counts processes; write ssh://{word} for the ssh "
            f"port, --port for Grapevine's port, or '{name} slots=N' for N processes"
        )
    return Host(name, int(slots or number) or None)
