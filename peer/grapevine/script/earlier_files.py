"""Finds the files of an interrupted run for the script that continues from its checkpoint.

The script may give them other names now, such as `version_1/best.ckpt` for `version_0/best.ckpt`. So each binary file has a label that is
the same in both runs: the number of the call after which the script has written it, and its rank among such files."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path


class EarlierFiles:
    """All paths are absolute. calls: returns how often the script has called its models."""

    def __init__(self, calls: Callable[[], int]) -> None:
        self._calls = calls
        self._labels: dict[Path, str] = {}  # the files of this run
        self._recent: set[str] = set()  # the labels since the last call
        self._recent_call = -1
        self._earlier: dict[
            str, Path
        ] = {}  # the files of the interrupted run, until this one has reached its checkpoint

    def see_write(self, path: Path) -> None:
        if (call := self._calls()) != self._recent_call:
            self._recent, self._recent_call = set(), call
        if self._labels.get(path) not in self._recent:
            self._labels[path] = f"{call} {len(self._recent)}"
            self._recent.add(self._labels[path])

    def see_move(self, source: Path, target: Path) -> None:
        moved = [source] if os.path.isfile(source) else [path for path in self._labels if path.is_relative_to(source)]
        for path in moved:
            if path in self._labels:
                self._labels[target / path.relative_to(source)] = self._labels.pop(path)
            else:
                self.see_write(target)

    def describe(self, withheld: Collection[Path]) -> dict[str, str]:
        """Return the files with right weights by their labels, for a checkpoint."""
        self._labels = {path: text for path, text in self._labels.items() if path in withheld or os.path.lexists(path)}
        return {label: os.path.relpath(path) for path, label in self._labels.items() if path not in withheld}

    def expect(self, described: Mapping[str, str]) -> None:
        self._earlier = {label: Path(os.path.abspath(path)) for label, path in described.items()}

    def is_needed(self, path: Path) -> bool:
        """Return whether this is a file of the interrupted run, or a folder with one."""
        return any(each.is_relative_to(path) and os.path.lexists(each) for each in self._earlier.values())

    def counterpart(self, path: Path) -> Path | None:
        """Return what the interrupted run has written in place of this file, if it still exists."""
        earlier = self._earlier.get(self._labels.get(path, ""))
        return earlier if earlier and earlier.suffix == path.suffix and os.path.lexists(earlier) else None
