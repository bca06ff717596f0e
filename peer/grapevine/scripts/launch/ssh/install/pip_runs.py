"""Runs pip on a host, and finds the packages that it can't install."""

import os
import platform
import re
import shutil
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from grapevine.scripts.launch.ssh.install.link import Link
from grapevine.scripts.launch.ssh.messages import Output, Progress

#: The name with which a host requests the launcher's pip.
PIP: Final = "pip.whl"
ERROR_LINES: Final = 8


class Failure(Exception):
    """The installation failed. The message gives the reason and the fix."""


def name_of(requirement: str) -> str:
    """Return the normalized name of the package in a requirement, or in the file name of a wheel."""
    if re.fullmatch(r"[^/@]+\.whl", requirement):
        requirement = requirement.removesuffix(".whl").partition("-")[0]
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()


class Pip:
    """Runs pip with the user's settings for indexes, but lets it write only into the cache.

    Args:
        work: pip's working and temporary folder.
        lock: A lock descriptor that pip inherits, so that no other installation starts while it runs.
        needed: Names of the packages that Grapevine requires.
    """

    def __init__(self, link: Link, needed: Sequence[str], work: Path, lock: int) -> None:
        self._link, self._needed, self._work, self._lock = link, needed, work, lock

    @cached_property
    def _program(self) -> Path:
        """Path of pip's runner script, which works in any environment. The host's own pip is preferred, as it matches its Python."""
        spec = find_spec("pip")
        if spec and spec.origin and (own := Path(spec.origin).with_name("__pip-runner__.py")).exists():
            return own
        if not (wheel := next(Path(os.__file__).parent.glob("ensurepip/_bundled/pip-*.whl"), None)):
            self._link.fetch([PIP], self._work)
            if not (wheel := self._work / PIP).stat().st_size:
                raise Failure("it has no pip, and the local host has none to send; run `uv pip install pip` here")
        shutil.unpack_archive(wheel, self._work / "program", "zip")
        return self._work / "program/pip/__pip-runner__.py"

    def run(self, layer: Path, *words: str) -> str:
        """Run `pip install` in a layer. Return its errors, or "" on success."""
        places = "--no-user", "--target=", "--root=/", f"--prefix={layer}", f"--cache-dir={self._work.parent / 'pip'}"
        quiet = "--no-input", "--no-color", "--disable-pip-version-check", "--no-warn-script-location"
        command = [str(layer / "bin/python"), "-IuB", str(self._program), "install", "--no-compile", *places, *quiet]
        log, output, before = self._work / "log", "", _count(layer)
        with log.open("wb") as written, log.open("rb") as read:
            process = subprocess.Popen(
                [*command, "--progress-bar=off", "--no-warn-conflicts", *words],
                cwd=self._work,
                env={**os.environ, "TMPDIR": str(self._work)},
                stdin=subprocess.DEVNULL,
                stdout=written,
                stderr=written,
                start_new_session=True,
                pass_fds=[self._lock],
            )
            try:
                while process.returncode is None:
                    with suppress(subprocess.TimeoutExpired):
                        process.wait(1.0)
                    self._link.send(Output(2), data := read.read())
                    output = (output + data.decode(errors="replace"))[-(1 << 16) :]
                    self._link.send(Progress(_progress(output, before, _count(layer))))
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
        if process.returncode and (full := re.search("No space left on device|Disk quota exceeded", output)):
            raise OSError(f"{full[0]}: {layer}")
        if process.returncode < 0:  # a package may be partially installed
            raise Failure(f"pip was killed by signal {-process.returncode}; the host may lack memory")
        return _errors(output) if process.returncode else ""

    def install_each(self, layer: Path, packages: Sequence[str], *words: str) -> list[str]:
        """Install as many packages as possible, and return the others. Raise Failure if Grapevine needs one of them."""
        if not packages or not (errors := self.run(layer, *words, *packages)):
            return []
        if len(packages) > 1:  # pip installs all or none, so its message only decides which to try alone
            named = {*map(name_of, errors.split())}
            first = [each for each in packages if name_of(each) in named][:1] or packages[: len(packages) // 2]
            rest = [each for each in packages if each not in first]
            return self.install_each(layer, first, *words) + self.install_each(layer, rest, *words)
        (package,) = packages
        public = re.fullmatch(r"(\S+==\S+)\+\S+", package)
        if public and not self.run(layer, *words, public[1]):
            self._notify(
                f"pip did not get {package}, so the host has {public[1]}; --requirements FILE selects another build"
            )
            return []
        if name_of(package) in self._needed:
            raise Failure(
                f"it can't install {package} for its Python {platform.python_version()}; choose other versions with --requirements "
                f"FILE, or name a folder of wheels with --env PIP_FIND_LINKS=FOLDER\n{errors}"
            )
        self._notify(f"can't install {package}, so the script runs without it\n{errors}")
        return [package]

    def _notify(self, message: str) -> None:
        self._link.send(Progress(message, is_notice=True))


def _progress(output: str, before: int, now: int) -> str:
    """Return a progress message from pip's output.

    Args:
        before: The number of packages in the layer when pip started.
        now: The current number.
    """
    if names := re.search("Installing collected packages: (.*)", output):
        return f"{now} of {max(before + len(names[1].split()), now)} packages"
    return f"fetching {name}" if (name := _last_package(output)) else "running pip"


def _last_package(output: str) -> str:
    found = re.findall(r"(?m)^(?:Collecting|Processing) (\S+)", output)
    return name_of(found[-1].rpartition("/")[2]) if found else ""


def _errors(output: str) -> str:
    """Return the lines of pip that explain its failure."""
    first = re.search(r"(?im)^ *error\b", output)
    text = output[first.start() if first else 0 :].partition("To fix this")[0]
    lines = [line for line in text.splitlines() if line.strip() and not re.match(" *(note|hint):|ERROR: Ignored", line)]
    causes = re.findall(
        r"connection broken by.*|The repository located at.*?ignored", re.sub(r"<.*?>[:,] ", "", output)
    )[-1:]
    if "subprocess-exited-with-error" in output and "Failed to build" not in output:
        causes.append(f"the build of {_last_package(output)} failed")
    return "\n".join(f"  {line.strip()[:200]}" for line in [*causes, *lines[-ERROR_LINES:]] or ["pip failed"])


def site_of(layer: Path) -> Path:
    return next(layer.glob("lib/*/site-packages"))


def _count(layer: Path) -> int:
    return len([*site_of(layer).glob("*.dist-info")])
