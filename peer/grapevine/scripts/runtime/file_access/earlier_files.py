"""Finds the files of an interrupted run for the script that continues from its checkpoint.

The resumed script may use different names, such as `version_1/best.ckpt` for `version_0/best.ckpt`. Each file therefore has a label
that is the same in both runs: the index of the forward pass after which it was written, and its order among the binary or the text files.
"""

import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from grapevine.scripts.runtime.file_access.disk import modification_time


class EarlierFiles:
    """Matches this run's files to those of the interrupted run. All paths are absolute.

    Args:
        calls: Returns the number of forward passes so far.
        home: The folder to which the paths in a checkpoint are relative.

    Attributes:
        outdated: Files of the interrupted run of which this host has only an older version, as after a copy from another host.
    """

    def __init__(self, calls: Callable[[], int], home: Path) -> None:
        self._home = home
        self.outdated: set[Path] = set()
        self._calls = calls
        self._replaced: dict[Path, int] = {}  # the time of the previous version of a file
        self._labels: dict[Path, str] = {}  # the files of this run
        self._recent: set[str] = set()  # the labels since the last forward pass
        self._pairs: set[tuple[Path, Path]] | None = None  # a cache
        self._recent_call = -1
        self._counts = [0, 0]  # how many of them are binary, and text
        self._earlier: dict[str, Path] = {}  # those of the interrupted run

    def see_write(self, path: Path, *, is_text: bool = False) -> None:
        self._pairs = None
        if (call := self._calls()) != self._recent_call:
            self._recent, self._recent_call, self._counts = set(), call, [0, 0]
        if self._labels.get(path) not in self._recent:
            self._replaced[path] = modification_time(path)
            self._labels[path] = f"{call} {'text ' * is_text}{self._counts[is_text]}"
            self._counts[is_text] += 1
            self._recent.add(self._labels[path])

    def see_move(self, source: Path, target: Path) -> None:
        if source in self._labels:
            self._labels[target], self._replaced[target] = self._labels.pop(source), modification_time(target)
        else:
            self.see_write(target)

    def describe(self, unsaved: Collection[Path]) -> dict[str, tuple[str, int]]:
        """Return the files with valid weights by label, for a checkpoint.

        Each has a timestamp midway between its previous and current versions, because the peers write a file at different times.
        """
        self._labels = {path: text for path, text in self._labels.items() if path in unsaved or os.path.lexists(path)}
        self._replaced = {path: at for path, at in self._replaced.items() if at and path in self._labels}
        times = {path: min((at + (now := modification_time(path))) // 2, now) for path, at in self._replaced.items()}
        return {
            label: (os.path.relpath(path, self._home), times.get(path, 0))
            for path, label in self._labels.items()
            if path not in unsaved
        }

    def expect(self, described: Mapping[str, tuple[str, int]]) -> None:
        self._pairs = None
        self._earlier = {label: Path(os.path.abspath(self._home / path)) for label, (path, _) in described.items()}
        self.outdated = {
            path for label, path in self._earlier.items() if 0 < modification_time(path) < described[label][1]
        }

    def call_of(self, path: Path) -> int:
        """Return the index of the forward pass after which the script wrote a file, or -1 if unknown."""
        return _call_in(self._labels.get(path, "-1"))

    def _folder_pairs(self) -> set[tuple[Path, Path]]:
        folders: dict[tuple[int, str], list[Path]] = {}
        for label, each in self._earlier.items():
            folders.setdefault((_call_in(label), each.name), []).append(each.parent)
        return {(new.parent, old) for new in self._labels for old in folders.get((self.call_of(new), new.name), ())}

    def is_ahead(self, label: str) -> bool:
        """Return whether the script may not have reached this label yet."""
        return _call_in(label) >= self._calls()

    def label_of(self, path: Path) -> str:
        return self._labels.get(path, "")

    def counterpart(self, path: Path) -> Path | None:
        """Return what the interrupted run has written in place of this file, if it still exists."""
        earlier = self._earlier.get(self._labels.get(path, ""))
        is_right = earlier and earlier.suffix == path.suffix and earlier not in self.outdated
        return earlier if earlier and is_right and os.path.lexists(earlier) else None

    def namesake(self, path: Path) -> Path | None:
        """Return the file of this name in the folder that the interrupted run used instead, such as `train/best.pt` for `train2/best.pt`.

        Two folders correspond if both got a file of the same name after the same forward pass, and neither has another such partner. The
        name alone proves nothing, because `epoch1/model.pt` is not `epoch3/model.pt`."""
        if not self._earlier:
            return None
        pairs = self._pairs = self._folder_pairs() if self._pairs is None else self._pairs
        partners = {old for new, old in pairs if new == path.parent}
        if sum(old in partners for _, old in pairs) != 1:
            return None
        earlier = partners.pop() / path.name
        return earlier if earlier in self._earlier.values() and earlier not in self.outdated else None


def _call_in(label: str) -> int:
    return int(label.split()[0])
