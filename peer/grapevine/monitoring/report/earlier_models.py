"""Replaces a model file without losing the model in it. Every command gives a model file its name through `replace_model`.

The newest model gets the path that the user has named. The earlier file stays beside it as `NAME.old-1.safetensors`, `NAME.old-2...` and so
on. Grapevine never changes or deletes these. Only a run's own interim results are replaced, so files of other programs are kept too.
"""

import json
import logging
import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final

from safetensors import SafetensorError, safe_open

from grapevine.system.logs import event
from grapevine.system.output import lock

log = logging.getLogger("grapevine.run")

#: The key of the metadata with the tokens of the run's id (members/run_id.py).
RUN_ID: Final = "run_id"
#: The limit of the safetensors format.
MAX_HEADER_BYTES: Final = 100_000_000
PIECE_BYTES: Final = 1 << 20
#: How long a process waits while another one replaces a model in the same folder.
LOCK_SECONDS: Final = 10.0


def _is_continued(old: Path, new: Path) -> bool:
    """Return whether a file has the model of a stop, and the same run has trained on since."""
    with suppress(OSError, SafetensorError, LookupError, TypeError, ValueError):
        with safe_open(old, "pt") as one, safe_open(new, "pt") as other:
            before, now = one.metadata(), other.metadata()
        is_same_run = not {*before[RUN_ID].split()}.isdisjoint(now[RUN_ID].split())
        return is_same_run and before["model"] in ("replica", "stopped") and int(before["rounds"]) <= int(now["rounds"])
    return False


def replace_model(new: Path, path: Path, *, is_outdated: Callable[[Path, Path], bool] = _is_continued) -> None:
    """Rename the complete file `new` to `path`, which is no symlink, and keep the file that was there. Raises OSError.

    Args:
        is_outdated: Returns whether that file is an interim result of the run that has made the second file. It is then not kept.
    """
    with _locked(path.parent):
        if path.is_file() and path.stat().st_size and not (is_outdated(path, new) or _have_same_tensors(path, new)):
            kept = _keep(path, path)
            message = "the earlier %s is kept as %s"
            log.warning(message, path.name, kept, extra=event("model-kept", path=str(kept)))
        new.replace(path)


def keep_beside(file: Path, path: Path) -> Path | None:
    """Rename a model file to an earlier model of `path`, and return its new name, or None if it is gone. Raises OSError."""
    with _locked(path.parent):
        if not file.is_file():
            return None
        kept = _keep(file, path)
        file.unlink(missing_ok=True)
        return kept


def _keep(file: Path, path: Path) -> Path:
    """Give a file a second name beside `path`, unless an equal one is kept already. Return that name."""
    pattern = re.compile(rf"{re.escape(path.stem)}\.old-([0-9]+){re.escape(path.suffix)}")
    copies = {each: int(match[1]) for each in path.parent.iterdir() if (match := pattern.fullmatch(each.name))}
    if equal := next((each for each in copies if _have_same_tensors(file, each)), None):
        return equal
    kept = path.with_name(f"{path.stem}.old-{max(copies.values(), default=0) + 1}{path.suffix}")
    try:
        kept.hardlink_to(file)
    except FileExistsError:  # the file system has no locks, and another process was faster
        return _keep(file, path)
    except OSError:  # it has no hard links
        file.rename(kept)
    return kept


def _have_same_tensors(first: Path, second: Path) -> bool:
    """Return whether two safetensors files differ at most in their metadata."""
    with suppress(OSError, ValueError, RecursionError), first.open("rb") as one, second.open("rb") as other:
        if _read_layout(one) == _read_layout(other):
            while (piece := one.read(PIECE_BYTES)) == other.read(PIECE_BYTES):
                if not piece:
                    return True
    return False


def _read_layout(file: BinaryIO) -> dict[str, Any]:
    """Read the header, and return its description of the tensors. Raise ValueError if the file has another format."""
    size = int.from_bytes(file.read(8), "little")
    if size > MAX_HEADER_BYTES or not isinstance(header := json.loads(file.read(size)), dict):
        raise ValueError("not a safetensors file")
    return {name: entry for name, entry in header.items() if name != "__metadata__"}


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Let the processes that share a folder take turns, as far as the system can lock it."""
    with ExitStack() as opened:
        with suppress(OSError):
            opened.callback(os.close, descriptor := os.open(folder, os.O_RDONLY))
            deadline = time.monotonic() + LOCK_SECONDS
            while not lock(descriptor) and time.monotonic() < deadline:
                time.sleep(0.01)
        yield
