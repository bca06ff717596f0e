"""Selects the files that the hosts get: those that git does not ignore, and those of `--copy`."""

import os
import re
import subprocess
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from grapevine.options.request import MAX_MEGABYTES
from grapevine.scripts.launch.ssh.messages import Part
from grapevine.scripts.launch.ssh.transfer import parts
from grapevine.system.exit_codes import ConfigError

#: Names that are never copied, in addition to virtual environments. The last pattern matches the backups that results.py makes.
NEVER: Final = re.compile(r"\.git|\.ssh|__pycache__|\.grapevine-.+|.*\.~\d+~")
BUILT: Final = re.compile(r".*\.so|_*version_*\.py|.*_pb2(_grpc)?\.py")


class Copy:
    """A snapshot of the files to send to the hosts.

    They are read now, so that a host which starts again gets the same script. Only those of `--copy` stay on the disk. Raises ConfigError.

    Args:
        folders: The current folder and that of the script.
        scripts: Files to include in any case.
        named: The paths of `--copy`.
        left_out: The folders to skip.

    Attributes:
        stamps: The size and modification time of each file.
    """

    def __init__(
        self, folders: Sequence[Path], scripts: Sequence[Path], named: Sequence[Path], left_out: Collection[Path]
    ) -> None:
        try:
            self._named = [path for top in named for path in _walk(top, None, left_out)]
            skipped, found = {*left_out, *named}, {*scripts}
            for folder in folders:
                if folder in named:
                    continue
                sizes = Counter[str]()
                for path in _walk(folder, _ignored(folder), skipped):
                    found.add(path)
                    if path.is_file():
                        sizes[path.relative_to(folder).parts[0]] += path.stat().st_size
                        _check_size(folder, sizes)
            self._read = [part for path in sorted(found) for part in parts(str(path), path)]
            statuses = {path: path.stat() for path in (*found, *self._named)}
        except OSError as error:
            raise ConfigError(
                f"can't copy {error.filename} to the hosts: {error.strerror}; add it to .gitignore to leave it out"
            ) from None
        self._named = [path for path in self._named if path not in found]
        self.stamps = {path: [status.st_size, status.st_mtime_ns] for path, status in statuses.items()}

    def parts(self) -> Iterator[tuple[Part, bytes]]:
        """Yield the Parts of all files. Raise OSError."""
        yield from self._read
        for path in self._named:
            yield from parts(str(path), path)


def package_files(top: Path) -> dict[Path, bool]:
    """Return the files of a module or package in a source tree, and whether git ignores each.

    Ignored files may contain secrets, so only typical build artifacts among them are included.
    """
    kept = {*_walk(top, _ignored(top if top.is_dir() else top.parent), ())}
    found = (path for path in _walk(top, None, ()) if path.is_file())
    return {path: path not in kept for path in found if path in kept or BUILT.fullmatch(path.name)}


def _check_size(folder: Path, sizes: Counter[str]) -> None:
    if sizes.total() > MAX_MEGABYTES * 1e6:
        largest = os.path.relpath(folder / sizes.most_common(1)[0][0])
        raise ConfigError(
            f"{folder} has more than {MAX_MEGABYTES} MB to copy to the hosts, mostly in {largest}; add --copy {largest} if the script "
            "needs it, or else add it to .gitignore"
        )


def _walk(
    path: Path, ignored: Collection[Path] | None, left_out: Collection[Path], above: tuple[Path, ...] = ()
) -> Iterator[Path]:
    """Yield the files and folders in a path, and follow links. An ignored folder arrives empty, because a script may write into it."""
    if path.is_file() and path not in (ignored or ()):
        yield path
    if not path.is_dir() or (real := path.resolve()) in above or (above and (path / "pyvenv.cfg").exists()):
        return
    yield path
    if ignored is not None and above:
        if path in ignored:
            return
        if (path / ".git").exists():
            ignored = _ignored(path)
        elif path.is_symlink():  # git does not follow links
            ignored = _ignored(path, [each / ".gitignore" for each in above])
    for entry in sorted(path.iterdir()):
        if entry not in left_out and not NEVER.fullmatch(entry.name):
            yield from _walk(entry, ignored, left_out, (*above, real))


def _ignored(folder: Path, rules: Sequence[Path] = ()) -> set[Path]:
    """Return what git ignores in a folder. Without a repository, or in a folder that is ignored itself, its own .gitignore counts.

    Args:
        rules: Additional files with patterns, if they exist.
    """

    def git(*words: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(["git", *words], cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, check=False)

    with suppress(FileNotFoundError), TemporaryDirectory() as empty:  # git may be missing
        place = []
        if git("check-ignore", "--quiet", ".").returncode != 1:
            git("init", "--quiet", "--bare", empty)
            place = [f"--git-dir={empty}", "--work-tree=."]
        further = [f"--exclude-from={each}" for each in rules if each.is_file()]
        listed = git(
            *place, "ls-files", "-z", *further, "--others", "--ignored", "--exclude-standard", "--directory"
        ).stdout
        return {folder / os.fsdecode(name) for name in listed.split(b"\0") if name}
    if (folder / ".gitignore").exists():  # it may name secrets
        raise ConfigError(f"{folder} has a .gitignore, but git, which is needed to read it, was not found; install git")
    return set()
