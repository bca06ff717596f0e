"""The temporary folder for the overlays of a process."""

import atexit
import errno
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from grapevine.scripts.runtime.file_access import disk, overlay
from grapevine.scripts.runtime.file_access.paths import is_inside
from grapevine.scripts.runtime.file_access.policy import paused
from grapevine.scripts.system.mirror import PREFIX, TREE, from_mirror, in_mirror

#: With more retired overlays than this, the unused ones are deleted. A peer that often falls behind makes one each time.
MAX_RETIRED: Final = 4


class Scratch:
    """Provides the folders for overlays. Paths into them stay valid until the process exits, because the script may keep them.

    Args:
        temporary: The command's temporary folder.
    """

    def __init__(self, temporary: Path | None) -> None:
        self.has_retired = False
        self._temporary = Path(temporary or tempfile.gettempdir()).resolve()
        self._folder: Path | None = None
        self._prefix = ".grapevine-replay-"
        self._roots: list[Path] = []
        self._retired: dict[Path, Path] = {}  # retired overlays, with the originals of their working folders

    def take_over(self, command: str) -> None:
        """Delete what a killed process of the same command has left in the working folder."""
        self._prefix += f"{crc32(os.fsencode(command)):08x}-"
        for each in Path.cwd().glob(f"{self._prefix}*"):
            shutil.rmtree(each, ignore_errors=True)

    def new_root(self) -> Path:
        """Return the path for an overlay. If possible, it is on the file system of the working folder, which allows hard links."""
        if self._folder is None:
            is_near = _is_same_mount(self._temporary, Path.cwd()) or not os.access(os.curdir, os.W_OK)
            top = (self._temporary if is_near else Path.cwd()) / f"{self._prefix}{os.urandom(6).hex()}"
            top.mkdir(0o700)
            atexit.register(_remove, top, os.getpid())
            self._folder = Path(top, f"{PREFIX}replay")
        self._roots.append(self._folder / str(len(self._roots)) / TREE)
        return self._roots[-1]

    def has(self, path: Path) -> bool:
        return f"{PREFIX}replay" in path.parts

    def without_roots(self, path: Any) -> Any:
        """Return a path that stays valid after this process."""
        found = Path(os.fsdecode(path))
        return next((from_mirror(root, found) for root in self._roots if is_inside(found, root)), path)

    def retire(self, published: overlay.Overlay) -> None:
        """Free the space of an overlay. Child processes may still run in it, so its working folder keeps links to the originals."""
        self.has_retired, retired, here = True, published.dissolve(), Path.cwd()
        if not overlay.CAN_LINK or not disk.is_folder(folder := in_mirror(retired, here)):
            return
        if len(self._retired) >= MAX_RETIRED:
            self._delete_unused()
        self._retired[retired] = here
        for name in {*disk.names_in(folder), *disk.names_in(here)}:
            with suppress(OSError):
                if not os.path.lexists(folder / name):
                    (folder / name).symlink_to(here / name)
                elif overlay.source_of(folder / name) != here / name or disk.is_file(folder / name):
                    (link := disk.beside(retired)).symlink_to(here / name)
                    disk.exchange(link, folder / name)
                    disk.remove(link)

    def collect(self) -> None:
        """Publish what such child processes have added to their working folder."""
        for retired, here in self._retired.items():
            _collect(retired, here)

    def _delete_unused(self) -> None:
        """Delete the retired overlays that no process uses. Keep all if the system does not show that."""
        if not (used := _paths_in_use()):
            return
        for retired, here in [*self._retired.items()]:
            if not any(each.startswith(str(retired)) for each in used):
                with suppress(OSError):  # the training continues, and `collect` tries again at its end
                    _collect(retired, here)
                    del self._retired[retired]
                    shutil.rmtree(retired)
                    retired.symlink_to(os.sep)


def _collect(retired: Path, here: Path) -> None:
    for entry in filter(disk.is_file, disk.tree(in_mirror(retired, here))):
        if disk.modification_time(entry) > disk.modification_time(place := from_mirror(retired, entry)):
            disk.put(entry, place, may_link=True)


def _paths_in_use() -> set[str]:
    """Return the working folders and open files of the user's processes. The result is empty on systems other than Linux."""
    found = set()
    for pid in filter(str.isdecimal, disk.names_in(Path("/proc"))):
        for link in ("cwd", *(f"fd/{each}" for each in disk.names_in(Path("/proc", pid, "fd")))):
            with suppress(OSError):
                found.add(os.readlink(f"/proc/{pid}/{link}"))
    return found


def _is_same_mount(first: Path, second: Path) -> bool:
    try:  # Linux compares the mounts before it looks for the file
        disk.beside(first / "absent").rename(disk.beside(second / "absent"))
    except OSError as error:
        if error.errno == errno.EXDEV:
            return False
    return first.stat().st_dev == second.stat().st_dev


def _remove(folder: Path, pid: int) -> None:
    if os.getpid() == pid:
        with paused():
            shutil.rmtree(folder, ignore_errors=True)
