"""Copies the files that the script writes on a host to the launcher's host, also during the training."""

import filecmp
import os
import stat
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from itertools import count, dropwhile
from pathlib import Path
from typing import Final

from grapevine.scripts.checkpoints.script_checkpoints import FINAL, LOG_SUFFIX
from grapevine.scripts.launch.ssh.connection import Connection, Lost, Unusable
from grapevine.scripts.launch.ssh.messages import Fetch, Listing, Part
from grapevine.scripts.launch.ssh.transfer import CHECKPOINTS, SMALL_BYTES, Receiver, checkpoint_files, stamp

#: Results outside the copied folders, such as ../model.pt, arrive in this folder. There they replace nothing.
OUTSIDE: Final = "grapevine-outside"


class HostFiles:
    """Tracks the size and modification time of one host's files.

    Attributes:
        listed: The values in its last Listing.
        fetched: The values when each file was last fetched.
    """

    def __init__(self) -> None:
        self.listed: Mapping[str, list[int]] = {}
        self.fetched: dict[str, list[int]] = {}


class Results:
    """Fetches result files and checkpoints from the hosts.

    Args:
        folders: The copied folders; the first is the current folder.
        checkpoints: The folder of `--checkpoint`.
        notify: Shows a message.

    Attributes:
        known: Size and mtime of the local files that may be overwritten without a backup, because the script received or wrote them.
    """

    def __init__(self, folders: list[Path], checkpoints: Path | None, notify: Callable[[str], None]) -> None:
        self.known: dict[Path, list[int]] = {}
        self._folders, self._checkpoints, self._notify = folders, checkpoints, notify
        self._brought: set[str] = set()
        self._replaced: set[str] = set()  # current files from other hosts than the chosen one
        self._links: set[Path] = set()  # those from hosts
        self._has_outside = False

    async def bring(
        self,
        connection: Connection,
        seen: HostFiles,
        *,
        is_final: bool,
        lacking: Container[str] | None = None,
        unsaved: Container[str] = (),
    ) -> None:
        """Fetch the new files of a host, and delete those that its script has deleted again. Raise OSError, Lost or Unusable.

        Args:
            lacking: If set, fetch only files that no host has delivered, and those with these relative paths.
                The first host that replaces such a file wins.
            unsaved: With `lacking`, the files that are outdated on this host too.
        """
        listed = (await connection.ask(Listing({}), Listing)).stamps
        listed = {name: now for name, now in listed.items() if name.startswith("/")}
        due = {
            name: now
            for name, now in listed.items()
            if now != seen.fetched.get(name)
            and (is_final or now[0] <= SMALL_BYTES or now == seen.listed.get(name))
            and (lacking is None or name not in self._brought or self._should_replace(name, lacking, unsaved))
        }
        seen.listed = listed
        arrived = await self._fetch(connection, sorted(due))
        seen.fetched |= {name: due[name] for name in arrived}
        if lacking is not None:
            self._replaced.update(name for name in arrived if self._relative(name) not in unsaved)
        for name in sorted(seen.fetched.keys() - listed.keys(), reverse=True):
            del seen.fetched[name]
            with suppress(OSError):
                if name.endswith("/"):
                    self._path(name).rmdir()
                elif stamp(path := self._path(name)) == self.known.get(path):
                    path.unlink()

    def _should_replace(self, name: str, lacking: Container[str], unsaved: Container[str]) -> bool:
        """Return whether the local file is still outdated, and this host's version is not."""
        relative = self._relative(name)
        return name not in self._replaced and relative in lacking and relative not in unsaved

    async def newest_checkpoint(self, connection: Connection) -> str:
        """Return the name of a host's latest checkpoint, or "" if it has none or is lost. Later checkpoints sort higher."""
        with suppress(Lost, Unusable):
            listed = (await connection.ask(Listing({}), Listing)).stamps
            return max(
                (name for name in listed if not name.startswith("/") and not name.endswith((FINAL, LOG_SUFFIX))),
                default="",
            )
        return ""

    async def bring_checkpoints(self, connection: Connection) -> bool:
        """Replace the local checkpoints by those of a host. Return False if it has none. Raise OSError, Lost or Unusable."""
        assert self._checkpoints is not None
        listed = (await connection.ask(Listing({}), Listing)).stamps
        saved = {name: now for name, now in listed.items() if not name.startswith("/")}
        due = [name for name, now in saved.items() if stamp(self._path(name)) != now]
        if not saved or len(await self._fetch(connection, due)) < len(due):
            return False
        for path in checkpoint_files(self._checkpoints):
            if path.name not in saved:
                path.unlink()
        return True

    async def _fetch(self, connection: Connection, names: list[str]) -> list[str]:
        """Download files, and return the names of those that arrived."""
        receiver, arrived, errors = Receiver(self._back_up), list[str](), list[OSError]()
        wanted = set(names)

        def add(part: Part, data: bytes) -> None:
            if part.name not in wanted:
                raise ValueError(f"the file {part.name} was not requested")
            try:
                self._remove_links(path := self._path(part.name), is_folder=stat.S_ISDIR(part.mode))
                if stat.S_ISLNK(part.mode) and not self._stays_inside(path, target := os.fsdecode(data)):
                    self._notify(f"the link {self._relative(path)} is skipped, because it points to {target}")
                    arrived.append(part.name)
                    return
                receiver.add(part, data, path)
                if stat.S_ISLNK(part.mode):
                    self._links.add(path)
            except OSError as error:
                errors.append(OSError(error.errno, error.strerror, part.name))
                receiver.discard()
                return
            if part.is_last and not (errors and errors[-1].filename == part.name):
                arrived.append(part.name)
                self._brought.add(part.name)
                self.known[path] = stamp(path)

        connection.on_part = add
        try:
            await connection.ask(Fetch(names), Fetch)
        finally:
            connection.on_part = lambda part, data: None
            receiver.discard()
        if errors:
            raise errors[0]
        return arrived

    def _stays_inside(self, link: Path, target: str) -> bool:
        """Return whether a symlink points into the copied folders. Any other symlink would let a later run write anywhere."""
        if ".." in dropwhile(lambda step: step == "..", Path(target).parts):  # it may follow a link
            return False
        path = Path(os.path.normpath(link.parent.resolve() / target))
        return any(path.is_relative_to(each) for folder in self._folders for each in (folder, folder.resolve()))

    def _remove_links(self, path: Path, *, is_folder: bool) -> None:
        """Delete a link from a host where a folder belongs now. A write through it could leave the user's folder."""
        for folder in (*reversed(path.parents), *[path] * is_folder):
            if folder in self._links and folder.is_symlink():
                folder.unlink()

    def _relative(self, path: str | Path) -> str:
        return os.path.relpath(path, self._folders[0])

    def _path(self, name: str) -> Path:
        if not name.startswith("/"):
            assert self._checkpoints is not None
            return self._checkpoints / Path(name).name
        path = Path(os.path.normpath(name))
        # No host received `.git` or `.ssh`, and a file in there can make the local host run a command.
        if any(path.is_relative_to(each) and _is_ordinary(path.relative_to(each)) for each in self._folders):
            return path
        if not self._has_outside:
            self._has_outside = True
            self._notify(f"the script wrote {path} outside its folder; such files are copied to {OUTSIDE}")
        steps = Path(self._relative(path)).parts
        return self._folders[0].joinpath(OUTSIDE, *(step for step in steps if step != ".."))

    def _back_up(self, new: Path, target: Path) -> None:
        """Back up a local file that the script never saw. Run locally, it might have appended to it or chosen another name."""
        is_checkpoint = target.parent == self._checkpoints and any(map(target.match, CHECKPOINTS))
        if is_checkpoint or target.is_symlink() or not target.is_file():
            return
        if stamp(target) == self.known.get(target) or (new.is_file() and filecmp.cmp(new, target, shallow=False)):
            return
        backup = next(path for i in count(1) if not (path := Path(f"{target}.~{i}~")).exists())
        target.rename(backup)
        self._notify(f"the hosts did not have {self._relative(target)}; the older file is now {backup.name}")


def _is_ordinary(path: Path) -> bool:
    return {".git", ".ssh"}.isdisjoint(path.parts)
