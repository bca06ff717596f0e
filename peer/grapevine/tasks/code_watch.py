"""Warns if another peer has different source files for the task. That is no error, because a path in a file may differ."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from grapevine.gossip.partitions import names_of
from grapevine.members.records import Members
from grapevine.system.logs import event

log = logging.getLogger("grapevine.peer")

#: At most this many other versions of the code are remembered and logged. The summary still names all files.
MAX_VERSIONS: Final = 64


class CodeWatch:
    """Compares the files that both peers have. A file that only one of them imports shows in the file that imports it.

    Args:
        files: The result of `source_hashes`.
    """

    def __init__(self, members: Members, files: Mapping[int, str]) -> None:
        self.sources = tuple(files)
        self._members = members
        self._by_name = {value >> 32: (value, file) for value, file in files.items()}
        self._peers: defaultdict[str, set[int]] = defaultdict(set)  # by the file that differed at any time
        self._seen = {self.sources}

    def check(self) -> None:
        """Log each new version of the code once."""
        for member, _ in self._members.held.values():
            if member.sources == self.sources:
                continue
            own = ((value, self._by_name.get(value >> 32)) for value in member.sources)
            files = [found[1] for value, found in own if found and found[0] != value]
            for file in files:
                self._peers[file].add(member.slot)
            if files and member.sources not in self._seen and len(self._seen) <= MAX_VERSIONS:
                self._seen.add(member.sources)
                log.warning(
                    "peer %d: peer %d has different code in %s. Unless only a path differs, this can spoil the model; copy "
                    "the newest version to all hosts, and restart those that had another one",
                    *(self._members.slot, member.slot, ", ".join(files)),
                    extra=event("code-differs", member=member.slot, files=files),
                )

    def summary(self) -> list[str]:
        """Return the warnings for the end of the run."""
        return [f"{names_of(peers)} had different code in {file}" for file, peers in self._peers.items()]
