"""Builds the virtual environment on a host. It imports only the standard library and the modules that client.py sends along.

An environment has two layers, and each is named by a hash of its content. The base has the packages from an index. A small layer inside it
has Grapevine and the other packages from the launcher, so a change of these does not install torch again. Neither replaces a package that
a running script may use. A new base gets the unchanged packages of earlier ones as hard links.
"""

import fcntl
import hashlib
import json
import os
import platform
import re
import shutil
import signal
import sys
import threading
import time
import venv
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

from grapevine.scripts.launch.ssh.install.link import Link, disk_failure
from grapevine.scripts.launch.ssh.install.pip_runs import Failure, Pip, name_of, site_of
from grapevine.scripts.launch.ssh.messages import GREETING, SILENT_SECONDS, Failed, Install, Installed, Progress
from grapevine.scripts.launch.ssh.transfer import stamp
from grapevine.system.version import __version__

#: A layer without this file is left over from an interrupted installation. The file lists the packages to try again.
STATE: Final = "left-out.json"


def _left_out(layer: Path) -> list[str] | None:
    """Return the packages that failed to install in a layer, or None if the layer is missing or incomplete."""
    with suppress(OSError, ValueError):
        if (layer / "bin/python").exists():
            return list(json.loads((layer / STATE).read_text()))
    return None


@contextmanager
def _building(layer: Path, packages: list[str]) -> Iterator[list[str]]:
    """Create a layer if needed, and yield the list of its missing packages. The caller removes those that it installs."""
    try:
        if (lacking := _left_out(layer)) is None:
            venv.create(layer, clear=True, symlinks=True)  # without pip, this works without Debian's python3-venv
            lacking = [*packages]
        yield lacking
        (layer / "new").write_text(json.dumps(lacking))
        (layer / "new").replace(layer / STATE)
    finally:
        if not (layer / STATE).exists():
            shutil.rmtree(layer, ignore_errors=True)


def _share(file: Path, old: Path, new: Path) -> None:
    """Link a file from layer `old` into `new`, unless it exists there. Scripts are copied, with their shebang rewritten."""
    if (own := new / file.relative_to(old)).exists():
        return
    own.parent.mkdir(parents=True, exist_ok=True)
    if file.parent == old / "bin" and (data := file.read_bytes()).startswith(b"#!"):
        own.write_bytes(data.replace(bytes(old / "bin"), bytes(new / "bin")))
        own.chmod(0o755)
    elif new.is_relative_to(old):
        own.symlink_to(file)
    else:
        own.hardlink_to(file)


class Environment:
    """The virtual environment for an installation plan on this host. Raises OSError."""

    def __init__(self, link: Link, plan: Install) -> None:
        self._link, self._plan = link, plan
        cache = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "grapevine-environments").expanduser().absolute()
        cache.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Hosts with a shared home folder share an environment if their Python and platform match, and the file system supports locks.
        kind = [os.path.realpath(sys.executable), sys.version_info[:2], platform.machine(), platform.libc_ver()]
        with (cache / "probe.lock").open("a+") as probe:
            try:
                fcntl.flock(probe, fcntl.LOCK_SH)
            except OSError:
                kind.append(platform.node())
        self._kind = hashlib.sha256(repr(kind).encode()).hexdigest()[:8]
        self._base = cache / f"{self._kind}-{plan.key}"
        self._top, self._work = self._base / plan.wheels_key, self._base.with_suffix(".tmp")

    def make(self) -> Path:
        """Install what is missing, and return the Python. Raise Failure or OSError."""
        layers = {self._base: self._make_base, self._top: self._make_top}
        if before := {layer: stamp(layer / STATE) for layer in layers if _left_out(layer) != []}:
            with self._locked() as pip:
                for layer, make in layers.items():
                    # Do not retry failed packages if another host just retried them.
                    if _left_out(layer) is None or stamp(layer / STATE) == before.get(layer):
                        make(pip)
        return self._top / "bin/python"

    @contextmanager
    def _locked(self) -> Iterator[Pip]:
        with self._base.with_suffix(".lock").open("a+") as lock:
            while _is_taken(lock.fileno()):
                self._link.send(Progress("waiting for another installation in this home folder"))
                time.sleep(1.0)
            shutil.rmtree(self._work, ignore_errors=True)
            self._work.mkdir(mode=0o700, exist_ok=True)
            try:
                yield Pip(self._link, self._plan.needed, self._work, lock.fileno())
            finally:
                shutil.rmtree(self._work, ignore_errors=True)

    def _make_base(self, pip: Pip) -> None:
        plan, base = self._plan, self._base
        with _building(base, plan.pins) as lacking:
            self._link_earlier(lacking)
            what = "the requirements" if plan.requirements else f"{len(lacking)} package{'s' * (len(lacking) != 1)}"
            self._link.send(Progress(f"installing {what} in {base}", is_notice=True))
            is_new, names = not (base / STATE).exists(), tuple(map(name_of, lacking))
            if is_new or any(name_of(Path(each).name).startswith(names) for each in plan.files):
                self._link.fetch(self._archives_for(lacking), self._work)
            if plan.requirements:
                self._install_requirements(pip)
                return
            # With --no-deps, pip can also reproduce an environment that has conflicting versions.
            pins = sorted({*lacking} & {*plan.pins}, key=lambda each: (name_of(each) not in plan.needed, each))
            failed = pip.install_each(base, pins, "--no-deps", "--ignore-installed")
            if is_new or {*failed} != {*lacking}:
                lacking[:] = failed + self._install_for_other_builds(pip) + self._install_for_platform(pip)

    def _link_earlier(self, lacking: list[str]) -> None:
        """Hard-link packages of the same version from earlier base layers, and remove them from `lacking`."""
        for earlier in self._base.parent.glob(f"{self._kind}-*"):
            if earlier == self._base or _left_out(earlier) is None:
                continue
            for package in distributions(path=[str(site_of(earlier))]):
                pin = f"{name_of(package.name)}=={package.version}"
                if pin in lacking and package.files and not package.read_text("direct_url.json"):
                    with suppress(OSError, ValueError):  # then pip installs it
                        for file in package.files:
                            _share(Path(os.path.normpath(file.locate())), earlier, self._base)
                        lacking.remove(pin)

    def _archives_for(self, lacking: list[str]) -> list[str]:
        """Return the files to fetch from the launcher. A package that is built from its source may need any of them."""
        files, present = self._plan.files, {*map(name_of, {*self._plan.pins} - {*lacking})}
        if all(name.endswith(".whl") for name in files):
            return [name for name in files if name_of(Path(name).name) not in present]
        return files

    def _install_requirements(self, pip: Pip) -> None:
        lines, constraints = self._plan.requirements, self._file("constraints", self._plan.constraints)
        errors = ""
        if any("--hash" in line for line in lines):  # pip would demand hashes for Grapevine's dependencies too
            hashed = self._file("requirements", [line for line in lines if "--hash" in line or line[0] == "-"])
            errors = pip.run(self._base, "--no-deps", "-r", hashed)
        plain = self._file("requirements", [re.sub(r"--hash[= ]\S+|--require-hashes", "", line) for line in lines])
        if errors := errors or pip.run(self._base, "-r", plain, "-c", constraints):
            raise Failure(f"it can't install the requirements together with those of Grapevine\n{errors}")

    def _install_for_other_builds(self, pip: Pip) -> list[str]:
        """Install the dependencies of packages whose build differs from the launcher's. Return the pins of those that fail.

        This may override the launcher's pinned versions, which can belong to a different CUDA release.
        """
        builds = {name_of(pin): pin for pin in self._plan.pins if re.fullmatch(r"\S+==\S+\+\S+", pin)}
        present = [f"{name_of(each.name)}=={each.version}" for each in distributions(path=[str(site_of(self._base))])]
        others = sorted(each for each in present if builds.get(name_of(each), each) != each)
        return [builds[name_of(each)] for each in pip.install_each(self._base, others)]

    def _install_for_platform(self, pip: Pip) -> list[str]:
        """Add the dependencies that the launcher's platform does not have, such as CUDA for torch. Return those that fail."""
        present = [*distributions(path=[str(site_of(self._base))])]
        known = {*map(name_of, (*self._plan.pins, *self._plan.wheels))}
        lines = {line for each in present for line in each.requires or () if re.search(r";(?!.*\bextra\b)", line)}
        versions = self._file("constraints", [f"{each.name}=={each.version}" for each in present])
        return pip.install_each(
            self._base, sorted(each for each in lines if name_of(each) not in known), "-c", versions
        )

    def _make_top(self, pip: Pip) -> None:
        base, top = self._base, self._top
        with _building(top, self._plan.wheels) as lacking:
            self._link.fetch(lacking, self._work)
            lacking[:] = pip.install_each(top, lacking, "--no-deps", "--ignore-installed", "--no-index")
            (site_of(top) / "base.pth").write_text(f"import site; site.addsitedir({str(site_of(base))!a})\n")
            for program in (base / "bin").iterdir():  # commands such as `accelerate` must see both layers
                if program.is_file():
                    _share(program, base, top)

    def _file(self, name: str, lines: Sequence[str]) -> str:
        (self._work / name).write_text("\n".join(lines))
        return name


def _is_taken(lock: int) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _end(*_: object) -> None:
    signal.signal(signal.SIGALRM, signal.SIG_IGN)  # a second one would interrupt the cleanup
    raise SystemExit


def main() -> None:
    link = Link()
    for number in (signal.SIGALRM, signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, _end)
    signal.alarm(int(SILENT_SECONDS))
    os.write(1, f"\n{GREETING} {__version__}\n".encode())
    threading.Thread(target=link.serve, daemon=True).start()
    try:
        plan = link.requests.get()
        os.environ.update(plan.variables)
        link.send(Installed(str(Environment(link, plan).make()), []))
        time.sleep(SILENT_SECONDS)  # let the launcher close first, or it might report a lost connection
    except OSError as error:
        link.send(disk_failure(error))
    except Exception as error:
        link.send(Failed(str(error) if isinstance(error, Failure) else repr(error)))
    finally:
        os._exit(0)
