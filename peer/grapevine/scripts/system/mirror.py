"""Maps paths to and from a worker's private copy of the user's files (scripts/launch/folders/private_copy.py).

A mirror is a folder that stores each file under its absolute path: /a/b becomes MIRROR/a/b.
"""

import os
import re
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

#: The name prefix of the temporary folders that contain mirrors.
PREFIX: Final = "grapevine-private-"
#: The two mirrors of a process: the copy in which it runs, and the files that it writes to other places
#: (scripts/runtime/file_access/redirection.py).
TREE, OUTSIDE = "tree", "outside"
_IN_TREE: Final = re.compile(rf"^.*/{PREFIX}[^/]*/\d+/{TREE}(/|$)")


def in_mirror(mirror: Path, path: Path) -> Path:
    """Map an absolute path to its location in a mirror."""
    return mirror.joinpath(quote(path.drive, safe=""), *path.parts[1:])


def from_mirror(mirror: Path, path: Path) -> Path:
    """Map a location in a mirror back to the original absolute path."""
    parts = path.relative_to(mirror).parts
    return Path(unquote(parts[0]) + os.sep, *parts[1:]) if os.name == "nt" else Path(os.sep, *parts)


def is_private(path: Path) -> bool:
    """Return whether an absolute path is in a temporary folder with mirrors."""
    return os.sep + PREFIX in str(path)


def original(path: Path) -> Path:
    """Map an absolute path in a private copy back to the user's file. Other paths are returned unchanged."""
    return Path(_IN_TREE.sub("/", str(path))) if PREFIX in str(path) else path
