"""Finds out how much main memory the processes of this host or container may use."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath


def host_bytes(root: Path = Path("/")) -> int:
    """Return the smallest of the RAM and the limits of this process's cgroups, or 0 if none is known."""
    sizes = [*_cgroup_limits(root)]
    with suppress(AttributeError, ValueError, OSError):  # Windows has no sysconf
        sizes.append(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    return min((each for each in sizes if each > 0), default=0)


def _cgroup_limits(root: Path) -> Iterator[int]:
    """Yield the limits of the cgroup and its ancestors, in both versions of the interface."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers and "memory" not in controllers.split(","):
            continue
        mount, file = ("memory", "memory.limit_in_bytes") if controllers else ("", "memory.max")
        group = PurePosixPath(path.lstrip("/"))
        for each in (group, *group.parents):
            with suppress(OSError, ValueError):  # the value "max" means no limit
                yield int((root / "sys/fs/cgroup" / mount / each / file).read_text())
