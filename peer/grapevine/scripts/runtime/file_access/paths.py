"""Decides which paths are results of a training, and which are caches, temporary files or Grapevine's own."""

import os
import re
import sys
import tempfile
from contextlib import suppress
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

from grapevine.scripts.system.mirror import original

TEMPORARY: Final = Path(tempfile.gettempdir())
#: Files in these folders are not results of a training, unless the script runs in such a folder, or names a folder for temporary files.
SYSTEM_FOLDERS: Final = (TEMPORARY, *map(Path, ("/dev", "/proc", "/sys")))
#: These environment variables name caches, which libraries prepare for use by several processes.
CACHES: Final = re.compile(r"(HF|TORCH)_HOME|\w+_CACHE(_DIR|_HOME)?")
#: The suffixes of the checkpoints that scripts save.
CHECKPOINTS: Final = (".ckpt", ".pt", ".pth", ".safetensors")
#: These and the suffixes of exported models.
MODELS: Final = (*CHECKPOINTS, ".pt2", ".onnx")
#: The script may also write into the folder of `--checkpoint`. So Grapevine's files there must have this prefix, or be in these folders.
OWN_NAMES: Final = re.compile(r"script-.*|(peer|phase|before-round)-\d+(-old-\d+)?")
#: Each entry of these folders belongs to another program.
COMMON_NAMES: Final = (".cache", ".local", "share", "shm")
MAX_CLAIMED: Final = 10_000


class Results:
    """The set of paths that can be results of the training.

    Args:
        checkpoints: The folder of `--checkpoint`.
    """

    def __init__(self, checkpoints: str | None = None) -> None:
        self.home = original(Path.cwd())
        caches = [absolute_path(path) for name, path in os.environ.items() if CACHES.fullmatch(name) and path]
        caches += [Path(sys.prefix, "lib"), Path(sys.base_prefix, "lib")]
        self._caches = [each for each in map(original, caches) if not self.home.is_relative_to(each)]
        self._prefixes = tuple(os.path.join(each, "") for each in self._caches)
        self._checkpoints = None if checkpoints is None else self.home / checkpoints
        self._claimed: set[Path] = set()

    def __contains__(self, path: Path) -> bool:
        path = original(path)
        names = path.parts[len(self.home.parts) :] if is_inside(path, self.home) else path.parts
        return (not any(map(is_hidden, names)) and self.is_near(path)) or self._is_claimed(path)

    def claim(self, path: Path) -> None:
        """Add a file in a hidden, cache or temporary folder, with the script's own folder around it, such as `~/.cache/project`."""
        if (path := original(path)) in self or (path.exists() and not path.is_file()):
            return
        common = {self.home, *SYSTEM_FOLDERS, *self._caches}
        common.update(*(each.parents for each in common))
        folders = (each for each in reversed(path.parents) if each not in common and each.name not in COMMON_NAMES)
        top = next((each for each in folders if each not in self), path)
        is_scratch = top.parent == TEMPORARY and top.name.startswith(tempfile.gettempprefix())
        is_own = "grapevine-" in top.name or top.parent == self._checkpoints
        if not (is_scratch or is_own) and len(self._claimed) < MAX_CLAIMED:
            self._claimed.add(top)
            self._prefixes = tuple(each for each in self._prefixes if not str(top).startswith(each))

    def _is_claimed(self, path: Path) -> bool:
        return bool(self._claimed) and not self._claimed.isdisjoint((path, *path.parents))

    def is_cached(self, path: Any) -> bool:
        """Quickly recognize most paths of caches and installed packages, which imports use by the thousands."""
        return os.fsdecode(path).startswith(self._prefixes)

    def is_near(self, path: Path) -> bool:
        """Return whether an absolute path is a result, or a hidden file among results."""
        path = original(path)
        if self._is_claimed(path):
            return True
        if any(is_inside(path, each) for each in self._caches):
            return False
        if path.parent == self._checkpoints and OWN_NAMES.fullmatch(path.name):
            return False
        is_here = is_inside(path, self.home)
        for folder in SYSTEM_FOLDERS:
            if is_inside(path, folder) and not (is_here and folder in self.home.parents):
                return folder == TEMPORARY != path and _is_named(folder / path.parts[len(folder.parts)])
        visible = Path(*takewhile(lambda name: not is_hidden(name), path.parts))
        return is_here or visible == path or str(visible) != os.path.expanduser("~")


def is_hidden(name: str) -> bool:
    return name.startswith(".") or name == "__pycache__"


def is_inside(path: Path, folder: Path) -> bool:
    """Like `Path.is_relative_to`, but several times faster."""
    return path.parts[: len(folder.parts)] == folder.parts


def is_path(value: Any) -> bool:
    return isinstance(value, str | bytes | os.PathLike)


def absolute_path(path: Any) -> Path:
    return Path(os.path.abspath(os.fsdecode(path)))


def place_of(path: Any) -> Path:
    """Return a file's absolute path, with the symlinks in its parent folders resolved."""
    path = absolute_path(path)
    return Path(os.path.realpath(path.parent), path.name)


def paths_in_source(script: str) -> set[Path]:
    """Return the absolute paths with which the string literals of a script begin."""
    return {Path(os.path.expanduser(each)) for each in re.findall(r"""["'](~?/\w[^"'{%*\n\0]*)""", _source(script))}


def _is_named(path: Path) -> bool:
    """Return whether the user has chosen a path, because the script or its arguments contain it."""
    return "grapevine-" not in path.name and any(str(path) in word for word in (*sys.argv, _source(sys.argv[0])))


@cache
def _source(script: str) -> str:
    with suppress(OSError):
        return Path(script).read_text(errors="replace")
    return ""
