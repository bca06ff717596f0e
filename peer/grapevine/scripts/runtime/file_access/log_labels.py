"""Finds the log of an interrupted run under another name: a rotation has renamed it since, or its path has a time stamp."""

import re
from collections import Counter
from pathlib import Path
from typing import Final

WORD_WITH_DIGITS: Final = re.compile(r"[^\W_]*\d[^\W_]*")


class LogLabels:
    """Gives each new log a label that is the same after a restart: the forward pass, and its first path without the numbers."""

    def __init__(self) -> None:
        self.labels: dict[Path, str] = {}
        self._paths: dict[str, Path] = {}
        self._counts = Counter[str]()

    def new_label(self, name: str, call: int) -> str:
        kind = f"{call} {WORD_WITH_DIGITS.sub('', name)}"
        self._counts[kind] += 1
        return f"{kind} {self._counts[kind]}"

    def put(self, path: Path, label: str) -> None:
        """Record where a log is now."""
        self._paths.pop(self.labels.pop(path, ""), None)
        self.labels.pop(self._paths.get(label, path), None)
        self.labels[path], self._paths[label] = label, path

    def path_of(self, label: str) -> Path | None:
        return self._paths.get(label)
