"""The checkpoints of a script: FOLDER/script-CALLS.ckpt.

Each has the state after an optimizer step, and lists the files with the log up to that step (scripts/forward/daemon/log_files.py).

A file consists of MAGIC, the length of the header in four bytes, the header as JSON, the encoded messages (`join`), the state, and the
CRC-32 of all these bytes. All formats must keep this frame. A file gets its name when it is complete on the disk, so several peers can use
one folder.

Importing this module must not load torch, because `grapevine run` checks the folder before the scripts start.
"""

import hashlib
import io
import json
import mmap
import os
import re
import secrets
import time
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, NamedTuple

from grapevine.checkpoints.rotation import Rotation
from grapevine.scripts.checkpoints.gossip_commands import Command
from grapevine.system.exit_codes import ConfigError

#: The version of the file format. Increase it with any change to the header, `LogEntry`, `SharedValue`, the names and data of entries, or
#: the state. Format 1 lacks the log entries for reads, and the variables in the state. In formats 1 and 2, the messages are JSON and
#: include the whole log. Since format 3, they are only the `SharedValue` messages.
#: Format 4 has the inventory in its state (scripts/runtime/recovery/inventory.py); earlier ones identify models by their shapes.
#: Format 5 adds the path of the default engine's script, and the strings of `--split loader`.
FORMAT: Final = 5
MAGIC: Final = b"Grapevine script"
#: The file with the weights at the end of a script. It has no log, because only `grapevine export` reads it.
FINAL: Final = "script-final.ckpt"
#: This file names the checkpoint that was the newest when a script with a time limit ended by itself.
JOB_END: Final = "script-job-end.txt"
LOG_SUFFIX: Final = ".ckptlog"
#: The folder keeps this number of checkpoints, so that a damaged file does not lose the training.
KEPT: Final = 2
#: An incomplete file of another process is deleted if it has not changed for this many seconds.
ABANDONED_SECONDS: Final = 600.0
DAMAGED: Final = "is truncated or damaged"


class BadCheckpoint(ValueError):
    """A checkpoint can't be used. The message is meant to follow the file name."""


class LogPart(NamedTuple):
    """The first `size` bytes of a log file, and their CRC-32.

    Attributes:
        tier: The retention tier of the file's records.
    """

    name: str
    tier: int
    size: int
    checksum: int


class Header(NamedTuple):
    """The metadata of a script checkpoint.

    Attributes:
        position: The log position of the saved state.
        frontier: The log is complete up to here.
        seed: The run's seed.
        words: The script and its arguments.
        sources: The hash of each source file of the script.
        log_bytes: The size of the messages.
        parts: The log files, oldest first.
    """

    position: tuple[int, ...]
    frontier: tuple[int, ...]
    steps: int
    seed: int
    words: list[str]
    sources: dict[str, str]
    log_bytes: int = 0
    parts: tuple[LogPart, ...] = ()
    format: int = FORMAT
    split: str = "calls"  # the value of `--split`


class Checkpoint(NamedTuple):
    path: Path
    header: Header
    log: memoryview
    state: memoryview


def digest_of(path: Path) -> str:
    """Return a hash of a file's content, or "" if it can't be read."""
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest()[:32]
    except OSError:
        return ""


def files_in(folder: Path) -> list[Path]:
    """Return the checkpoints from which a script can continue, the newest first."""
    found = (each for each in folder.glob("script-*.ckpt") if re.fullmatch(r"script-\d+", each.stem))
    return sorted(found, reverse=True)


def has_checkpoints(folder: Path) -> bool:
    """Return whether a folder has checkpoints of any engine."""
    return bool(files_in(folder)) or any(folder.glob("peer-*/*.safetensors"))


# reading


def read(path: Path) -> Checkpoint:
    """Read a checkpoint without its log files. Raises BadCheckpoint, OSError, and ConfigError for an unknown format."""
    content = memoryview(data := path.read_bytes())
    if zlib.crc32(content[:-4]) != int.from_bytes(content[-4:], "little"):
        raise BadCheckpoint(DAMAGED)
    header, start = _read_header(path, file := io.BytesIO(data)), file.tell()
    end = start + header.log_bytes
    return Checkpoint(path, header, content[start:end], content[end:-4])


def read_mapped(path: Path) -> Checkpoint:
    """Do the same as `read`, but map the file. So only the parts that the caller uses get into memory."""
    with path.open("rb") as file:
        left, checksum = os.fstat(file.fileno()).st_size - 4, 0
        while left > 0 and (data := file.read(min(left, 1 << 20))):
            left, checksum = left - len(data), zlib.crc32(data, checksum)
        if left or checksum != int.from_bytes(file.read(4), "little"):
            raise BadCheckpoint(DAMAGED)
        file.seek(0)
        header, start = _read_header(path, file), file.tell()
        content = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
    end = start + header.log_bytes
    return Checkpoint(path, header, content[start:end], content[end:-4])


def _read_header(path: Path, file: IO[bytes]) -> Header:
    try:
        if file.read(len(MAGIC)) != MAGIC:
            raise ValueError
        values = json.loads(file.read(min(int.from_bytes(file.read(4), "little"), 1 << 24)))
        if (number := values["format"]) in range(1, FORMAT + 1):
            values["parts"] = parts = tuple(LogPart(*each) for each in values.get("parts", ()))
            if not all(re.fullmatch(rf"script-\w+\{LOG_SUFFIX}", each.name) for each in parts):
                raise ValueError
            return Header(**values | {name: tuple(values[name]) for name in ("position", "frontier")})
    except ValueError, KeyError, TypeError, AttributeError:
        raise BadCheckpoint(DAMAGED) from None
    raise ConfigError(
        f"--checkpoint: {path} has format {number}, but this version of Grapevine reads format {FORMAT}; update Grapevine"
    )


def _verify_log(path: Path, header: Header) -> None:
    """Verify the log files of a checkpoint. Raise BadCheckpoint or OSError."""
    # Large values come first, because a host that still trains deletes them after a while.
    for part in sorted(header.parts, key=lambda each: -each.tier):
        left, checksum = part.size, 0
        try:
            with path.with_name(part.name).open("rb") as file:
                while data := file.read(min(left, 1 << 20)):
                    left, checksum = left - len(data), zlib.crc32(data, checksum)
        except FileNotFoundError:
            if not path.exists():
                raise
            raise BadCheckpoint(f"needs {part.name}, which is missing") from None
        if left or checksum != part.checksum:
            raise BadCheckpoint(f"needs {part.name}, which {DAMAGED}")


def read_newest(folder: Path, notify: Callable[[str], object]) -> Checkpoint | None:
    """Return the newest intact checkpoint, and rename damaged newer ones. Raises ConfigError if all are damaged."""
    damaged: dict[Path, str] = {}
    for path in files_in(folder):
        try:
            found = read(path)
            _verify_log(path, found.header)
        except BadCheckpoint as error:
            damaged[path] = f"{path} {error}"
        except FileNotFoundError:  # another peer has replaced it
            return read_newest(folder, notify) if path not in files_in(folder) else None
        except OSError as error:
            raise ConfigError(f"--checkpoint: can't read {error.filename or path}: {error.strerror}") from None
        else:
            for each, problem in damaged.items():
                notify(f"warning: {problem}, so the training continues from an earlier checkpoint")
                with suppress(OSError):
                    each.rename(each.with_suffix(".damaged"))
            return found
    if damaged:
        raise ConfigError(
            f"--checkpoint: {damaged[max(damaged)]}, and there is no intact checkpoint; choose another folder to start from scratch"
        )
    return None


def changes(header: Header | Command, words: Sequence[str]) -> str:
    """Describe how the command or its source files changed since a checkpoint. Return "" if they did not."""
    if [*map(os.path.normpath, header.words)] != [*map(os.path.normpath, words)]:
        return f"it belongs to `{' '.join(header.words)}`"
    changed = [name for name, digest in header.sources.items() if digest_of(Path(name)) != digest]
    return f"{', '.join(changed)} {'has' if len(changed) == 1 else 'have'} changed since then" if changed else ""


def is_outdated(path: Path) -> bool:
    """Return whether `path` holds a script's final weights, and a different script later saved a checkpoint in the same folder."""
    if path.name != FINAL or (newest := newest_header(path.parent)) is None:
        return False
    with suppress(OSError, BadCheckpoint), path.open("rb") as file:
        final, (later, age) = _read_header(path, file), newest
        is_same = final.words == later.words and (final.sources | later.sources) == (later.sources | final.sources)
        return not is_same and time.time() - os.fstat(file.fileno()).st_mtime > age
    return False


def is_last_of_job(path: Path) -> bool:
    with suppress(OSError):
        return path.with_name(JOB_END).read_bytes() == path.name.encode()
    return False


# writing


def end_job(folder: Path) -> None:
    """Record that the next command begins a new job from the newest checkpoint, if there is one."""
    with suppress(OSError, IndexError):
        (folder / JOB_END).write_text(files_in(folder)[0].name)


def _temporary(folder: Path) -> Path:
    return folder / f"script-{secrets.token_hex(8)}.partial"


def newest_header(folder: Path) -> tuple[Header, float] | None:
    """Return the header of the newest checkpoint, and the age of the file in seconds. Raises ConfigError."""
    for path in files_in(folder):
        with suppress(OSError, BadCheckpoint), path.open("rb") as file:
            return _read_header(path, file), time.time() - os.fstat(file.fileno()).st_mtime
    return None


def parts_in(folder: Path) -> set[LogPart]:
    """Return the parts of the log that the checkpoints of a folder need. Raises OSError and ConfigError."""
    parts: set[LogPart] = set()
    for path in files_in(folder):
        with suppress(BadCheckpoint), path.open("rb") as file:
            parts.update(_read_header(path, file).parts)
    return parts


def _delete_unused(folder: Path, header: Header, released: set[str]) -> set[str]:
    """Delete files that neither `header` nor a stored checkpoint references. Return the referenced files that hold large values.

    A recent file stays unless it is in `released`, because another host may be writing its checkpoint.
    """
    try:
        needed = {each.name: each.tier for each in (*header.parts, *parts_in(folder))}
    except OSError:
        return set()
    for path in folder.glob("script-*"):
        if path.suffix in (".partial", LOG_SUFFIX) and path.name not in needed:
            with suppress(OSError):
                if path.name in released or time.time() > path.stat().st_mtime + ABANDONED_SECONDS:
                    path.unlink()
    return {name for name, tier in needed.items() if tier}


def write(folder: Path, header: Header, messages: bytes | None, state: memoryview) -> Path:
    """Write a checkpoint, and delete old ones.

    Args:
        messages: The encoded messages to store in the file itself. None writes the file with the final weights.

    Raises:
        OSError: If the write fails. The older checkpoints are then kept.
    """
    log = messages or b""
    text = json.dumps(header._replace(log_bytes=len(log), format=FORMAT)._asdict()).encode()
    start = b"".join((MAGIC, len(text).to_bytes(4, "little"), text))
    checksum = zlib.crc32(state, zlib.crc32(log, zlib.crc32(start))).to_bytes(4, "little")
    path = folder / (FINAL if messages is None else f"script-{header.position[0]:012}.ckpt")
    large = _delete_unused(folder, header, set())
    rotation = Rotation(lambda: files_in(folder)[::-1], KEPT)
    rotation.write(path, _temporary(folder), memoryview(start), memoryview(log), state, memoryview(checksum))
    _delete_unused(folder, header, large)
    return path
