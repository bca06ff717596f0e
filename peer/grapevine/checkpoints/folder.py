"""Prepares the folder of `--checkpoint` for a training loop. `grapevine run` does so before it loads torch."""

import os
import tempfile
import zlib
from pathlib import Path

from grapevine.system.exit_codes import ConfigError


def seed_for(folder: Path) -> int:
    """Return the seed of a new run. It depends only on the folder's path, so it matches even if another peer holds the checkpoints."""
    return zlib.crc32(os.fsencode(folder))


def check_writable(folder: Path) -> None:
    """Create a folder. Raises ConfigError if this process can't write there."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        why = "it is a file" if isinstance(error, FileExistsError) else error.strerror
        raise ConfigError(f"--checkpoint: can't write into {folder}: {why}") from None
