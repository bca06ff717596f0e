"""Patches the file functions, and translates each call once into an operation of a `FilePolicy`.

No such list is complete. A private copy isolates the other writers, as long as they use paths inside it.
"""

import builtins
import io
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any, Final, NamedTuple

import safetensors.torch
import torch

from grapevine.scripts.runtime.file_access.listing_order import Entries, PlacedEntry
from grapevine.scripts.runtime.file_access.paths import is_path
from grapevine.scripts.runtime.file_access.policy import Delete, FilePolicy, Read, Write, this_thread
from grapevine.scripts.runtime.patching import Method, patched

#: SQLite opens every database for writing. A larger one than this is probably a data set, so it is not copied.
MAX_DATABASE_BYTES: Final = 256 << 20


def _read(how: Read, policy: FilePolicy, old: Method, path: Any, /, *args: Any, **options: Any) -> Any:
    if not _is_name(path):
        return old(path, *args, **options)
    how = how if options.get("follow_symlinks", True) else "link"
    try:
        return old(policy.read(path, how), *args, **options)
    except FileNotFoundError as error:
        if (found := policy.find_missing(path, how)) is None:
            error.filename = error.filename and os.fspath(path)
            raise
    return old(found, *args, **options)


def _load(policy: FilePolicy, old: Method, source: Any, /, *args: Any, **options: Any) -> Any:
    if is_path(source):
        return _read("content", policy, old, source, *args, **options)
    return policy.load_from_stream(lambda stream: old(stream, *args, **options), source)


def _write(how: Write, policy: FilePolicy, old: Method, path: Any, /, *args: Any, **options: Any) -> Any:
    if not options.get("follow_symlinks", True):
        return _read("link", policy, old, path, *args, **options)
    return old(policy.write(path, how) if _is_name(path) else path, *args, **options)


def _save(policy: FilePolicy, old: Method, content: Any, target: Any, /, *args: Any, **options: Any) -> Any:
    if is_path(target):
        return old(content, policy.write(target, "model"), *args, **options)
    return policy.save_to_stream(lambda stream: old(content, stream, *args, **options), target)


def _open(policy: FilePolicy, old: Method, path: Any, /, mode: str = "r", *args: Any, **options: Any) -> Any:
    if options.get("opener") is not None:  # it calls `os.open`, perhaps with another path
        this_thread.is_paused = False
        return old(path, mode, *args, **options)
    if not (_is_name(path) and {*mode} & {*"wxa+"}):
        return _read("content", policy, old, path, mode, *args, **options)
    how: Write = "append" if "a" in mode else "update" if "r" in mode else "binary" if "b" in mode else "text"
    file = old(policy.write(path, how), mode, *args, **options)
    policy.opened(file, path, how)
    return file


def _open_descriptor(policy: FilePolicy, old: Method, path: Any, flags: int, /, *args: Any, **options: Any) -> Any:
    if not flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
        return _read("status", policy, old, path, flags, *args, **options)
    descriptor = _write("descriptor", policy, old, path, flags, *args, **options)
    if flags & os.O_EXCL:
        policy.created_exclusively(path)
    return descriptor


def _connect(policy: FilePolicy, old: Method, path: Any, /, *args: Any, **options: Any) -> Any:
    is_file = _is_name(path) and not os.fsdecode(path).startswith((":memory:", "file:"))
    if is_file and os.path.isfile(found := policy.read(path, "status")) and os.path.getsize(found) > MAX_DATABASE_BYTES:
        return old(found, *args, **options)
    return old(policy.write(path, "update") if is_file else path, *args, **options)


def _make_temporary_folder(policy: FilePolicy, old: Method, /, *args: Any, **options: Any) -> Any:
    this_thread.is_paused = False
    path = old(*args, **options)
    this_thread.is_paused = True
    policy.created_exclusively(path)
    return path


def _list(policy: FilePolicy, old: Method, /, path: Any = ".", *, has_status: bool) -> Any:
    if not _is_name(path := "." if path is None else path):
        return old(path)
    if (entries := policy.entries(path)) is None:
        return old(path)
    convert = os.fsencode if isinstance(path, bytes) else str
    if has_status:
        return Entries([PlacedEntry(path, convert(name), stored) for name, stored in entries.items()])
    return [*map(convert, entries)]


def _move(policy: FilePolicy, old: Method, source: Any, target: Any, /, **options: Any) -> None:
    policy.move(partial(old, **options), source, target)


def _delete(how: Delete, policy: FilePolicy, old: Method, path: Any, /, *args: Any, **options: Any) -> None:
    if _is_name(path):
        policy.delete(lambda path: old(path, *args, **options), path, how)
    else:
        old(path, *args, **options)


def _link(policy: FilePolicy, old: Method, source: Any, path: Any, /, *args: Any, **options: Any) -> None:
    policy.link(lambda *paths: old(*paths, *args, **options), source, path)


def _hard_link(policy: FilePolicy, old: Method, source: Any, path: Any, /, **options: Any) -> None:
    policy.read(source, "content")
    old(policy.write(source, "metadata"), policy.write(path, "binary"), **options)


def _make_folder(policy: FilePolicy, old: Method, path: Any, /, *args: Any, **options: Any) -> None:
    policy.make_folder(lambda path: old(path, *args, **options), path)


def _enter(policy: FilePolicy, old: Method, path: Any, /) -> None:
    if _is_name(path):
        policy.enter(old, path)
    else:
        old(path)


def _working_folder(policy: FilePolicy, old: Method, /) -> str:
    return policy.name_folder(old())


def _is_name(value: Any) -> bool:
    return is_path(value) and bool(os.fspath(value))


class Translation(NamedTuple):
    """Functions of one module or class, their handler, and the names of the leading parameters that it takes by position."""

    owner: Any
    names: str
    handle: Method
    parameters: str = "path"


TRANSLATIONS: Final = (
    Translation(torch, "save", _save, "obj f"),
    Translation(torch.export, "save", _save, "ep f"),
    *(Translation(owner, "load", _load, "f") for owner in (torch, torch.export)),
    # A program can import `save_file` and `load_file` before it joins. They call `serialize_file` and `safe_open`.
    Translation(safetensors.torch, "save_file serialize_file", _save, "tensors filename"),
    Translation(safetensors.torch, "load_file safe_open", _load, "filename"),
    Translation(safetensors, "safe_open", _load, "filename"),
    *(Translation(owner, "open", _open, "file") for owner in (io, builtins)),
    Translation(os, "open", _open_descriptor, "path flags"),
    Translation(os, "stat access listxattr", partial(_read, "status")),
    Translation(os, "lstat readlink", partial(_read, "link")),
    Translation(os, "chmod utime", partial(_write, "metadata")),
    Translation(os, "truncate", partial(_write, "update")),
    Translation(os, "listdir", partial(_list, has_status=False), ""),
    Translation(os, "scandir", partial(_list, has_status=True), ""),
    Translation(os, "replace rename", _move, "src dst"),
    Translation(os, "remove unlink", partial(_delete, "file")),
    Translation(os, "rmdir", partial(_delete, "folder")),
    Translation(shutil, "rmtree", partial(_delete, "tree")),
    Translation(os, "symlink", _link, "src dst"),
    Translation(os, "link", _hard_link, "src dst"),
    Translation(os, "mkdir", _make_folder),
    Translation(os, "chdir", _enter),
    Translation(os, "getcwd", _working_folder, ""),
    Translation(tempfile, "mkdtemp", _make_temporary_folder, ""),
)
#: The functions that save a model.
SAVERS: Final = tuple(each for each in TRANSLATIONS if each.handle is _save)


@contextmanager
def translated(policy: FilePolicy) -> Iterator[None]:
    """Send the file operations of this process to a policy inside a `with` block."""

    def wrap(translation: Translation, old: Method) -> Method:
        parameters = translation.parameters.split()

        @wraps(old)
        def new(*args: Any, **options: Any) -> Any:
            if this_thread.is_paused:
                return old(*args, **options)
            while len(args) < len(parameters) and parameters[len(args)] in options:
                args = (*args, options.pop(parameters[len(args)]))
            has_descriptor = options and any(value is not None for name, value in options.items() if "dir_fd" in name)
            if has_descriptor or len(args) < len(parameters):
                return old(*args, **options)
            try:
                this_thread.is_paused = True
                return translation.handle(policy, old, *args, **options)
            finally:
                this_thread.is_paused = False

        return new

    with ExitStack() as stack:
        # An import could hide a module of the program that joins. `grapevine run` has imported these.
        databases = [
            Translation(sys.modules.get(name), "connect", _connect, "database")
            for name in ("sqlite3", "sqlite3.dbapi2")
        ]
        for each in (*TRANSLATIONS, *databases):
            for name in filter(partial(hasattr, each.owner), each.names.split()):
                stack.enter_context(patched(each.owner, name, partial(wrap, each)))
        yield
