"""The paths of private copies (launch/folders/private_copy.py). A mirror is a folder that has each file at its absolute path."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

#: The names of the temporary folders with mirrors begin with this.
PREFIX: Final = "grapevine-private-"
#: The two mirrors of a process: the copy in which it runs, and the files that it writes to other places
#: (script/file_access/redirection.py).
TREE, OUTSIDE = "tree", "outside"
_IN_TREE: Final = re.compile(rf"^.*/{PREFIX}[^/]*/\d+/{TREE}(/|$)")


def in_mirror(mirror: Path, path: Path) -> Path:
    """Return the place of an absolute path in a mirror."""
    return mirror.joinpath(quote(path.drive, safe=""), *path.parts[1:])


def from_mirror(mirror: Path, path: Path) -> Path:
    """Return the absolute path for a place in a mirror."""
    parts = path.relative_to(mirror).parts
    return Path(unquote(parts[0]) + os.sep, *parts[1:]) if os.name == "nt" else Path(os.sep, *parts)


def is_private(path: Path) -> bool:
    """Return whether an absolute path is in a temporary folder with mirrors."""
    return os.sep + PREFIX in str(path)


def original(path: Path) -> Path:
    """Return the path of which an absolute path is the private copy. Any other path stays as it is."""
    return Path(_IN_TREE.sub("/", str(path)))
