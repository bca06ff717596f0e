"""Records the command and the source files to which the checkpoints of a gossip script belong: FOLDER/script-command-HASH.json.

Sites that share a folder can have different commands, so each command has a file. These files are never sent to another peer."""

import json
import os
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter

from grapevine.system.output import write_atomically


class Command(NamedTuple):
    """A script with its arguments, and the hash of each of its source files."""

    words: Sequence[str]
    sources: Mapping[str, str]


def record_command(folder: Path, command: Command, *, is_only: bool) -> None:
    """Write the file of a command. If it `is_only` one of its run, delete the others. Raises OSError."""
    path = _path(folder, command.words)
    write_atomically(path, json.dumps(command._asdict()).encode())
    if is_only:
        for other in set(folder.glob("script-command-*.json")) - {path}:
            other.unlink(missing_ok=True)


def recorded_command(folder: Path, words: Sequence[str]) -> Command | None:
    """Return the record with these words, or else any other. Folders of version 0.3 and earlier have none."""
    for path in (_path(folder, words), *folder.glob("script-command-*.json")):
        with suppress(OSError, ValueError):
            return TypeAdapter(Command).validate_python(json.loads(path.read_bytes()))
    return None


def _path(folder: Path, words: Sequence[str]) -> Path:
    text = json.dumps([*map(os.path.normpath, words)])
    return folder / f"script-command-{zlib.crc32(text.encode()):08x}.json"
