"""Reads the hosts of `--hosts` and `--hostfile`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from grapevine.system.exit_codes import ConfigError
from grapevine.system.text_file import read_text

#: `alice`, `alice slots=4` (DeepSpeed, Open MPI) or `alice:4` (MPICH). An IPv6 address has several colons.
ENTRY: Final = re.compile(
    r"(?P<name>(?!-)(?:[^\s:=]+|\S*:\S*:\S*))(?:(?::|\s+slots\s*=\s*)(?P<slots>[1-9]\d*))?(?:\s+max[_-]slots\s*=\s*\d+)?"
)


class Host(NamedTuple):
    """name: a destination of ssh. slots: the number of its processes; None: one for each GPU."""

    name: str
    slots: int | None = None


def parse_hosts(text: str) -> list[Host]:
    """Return the hosts of `--hosts`. Raise ConfigError."""
    return _parse(text.split(","), "--hosts")


def read_hostfile(path: Path) -> list[Host]:
    """Return the hosts of `--hostfile`. Raise ConfigError."""
    try:
        lines = read_text(path, errors="replace").splitlines()
    except OSError as error:
        raise ConfigError(f"--hostfile: can't read {path}: {error.strerror}") from None
    return _parse((line.partition("#")[0] for line in lines), f"--hostfile {path}")


def _parse(entries: Iterable[str], source: str) -> list[Host]:
    """As in MPI, a host that is repeated gets a process for each time."""
    hosts: dict[str, int | None] = {}
    for entry in filter(None, map(str.strip, entries)):
        if (found := ENTRY.fullmatch(entry)) is None:
            raise ConfigError(f"{source}: {entry!r} is not a host; write NAME, NAME:PROCESSES or NAME slots=PROCESSES")
        name, slots = found["name"], int(found["slots"]) if found["slots"] else None
        hosts[name] = (hosts[name] or 1) + (slots or 1) if name in hosts else slots
    if not hosts:
        raise ConfigError(f"{source}: there is no host")
    return [Host(*each) for each in hosts.items()]
