"""Decides what the hosts install: Grapevine, and the packages of this environment or of a requirements file."""

import hashlib
import re
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Final, NamedTuple

from grapevine.scripts.launch.ssh.install.pip_runs import PIP, name_of
from grapevine.scripts.launch.ssh.install.requirements import Requirements, extras_of
from grapevine.scripts.launch.ssh.install.wheels import GRAPEVINE, is_compiled, origin, pack
from grapevine.scripts.launch.ssh.messages import Install
from grapevine.scripts.launch.ssh.transfer import stamp
from grapevine.system.exit_codes import ConfigError

EXTRA: Final = re.compile(r"""extra\s*==\s*["'](.+?)["']""")


class Plan(NamedTuple):
    """The installation plan for all hosts.

    Attributes:
        files: The files that a host may request.
        notices: Warnings about packages that can't be sent.
    """

    message: Install
    files: Mapping[str, bytes | Path]
    notices: list[str]


def make_plan(file: Path | None, variables: Mapping[str, str]) -> Plan:
    """Return the installation plan. Raise ConfigError.

    Args:
        file: The value of `--requirements`.
        variables: The values of `--env`.
    """
    # Of two packages with one name, Python imports the first.
    installed = {name_of(each.name): each for each in reversed([*distributions()]) if "Name" in each.metadata}
    if GRAPEVINE not in installed:
        raise ConfigError("--install: Grapevine is not installed in this environment; run `pip install .` in its clone")
    wanted, variables, pins = Requirements(installed), dict(variables), dict[str, str]()
    if links := variables.get("PIP_FIND_LINKS"):
        for each in links.split():
            if not (re.match(r"[/~]|\w+:", each) or Path(each).is_dir()):
                raise ConfigError(
                    f"--env PIP_FIND_LINKS: there is no folder {each} here; a folder of the hosts needs an absolute path"
                )
        variables["PIP_FIND_LINKS"] = " ".join(wanted.send_folder(each, Path()) or each for each in links.split())
    if file is None:
        pins = {name: pin for name in sorted(installed.keys() - {GRAPEVINE}) if (pin := _pin(installed[name]))}
        own, needed = installed.keys() - pins.keys(), _follow(wanted.own, installed)[0]
        pins.pop("pip", None)
    else:
        wanted.read(file, wanted.lines)
        own, further = _follow(wanted.own, {name: installed[name] for name in wanted.own})
        needed = own
        wanted.lines += further
    wheels, notices = dict[str, bytes](), []
    for name in sorted(own):
        try:
            wheels.update([pack(installed[name])])
        except (OSError, ValueError) as error:
            if name in needed:
                raise ConfigError(f"--install: can't send {name} to the hosts: {error}") from None
            notices.append(f"the hosts do not get {name}: {error}")
    archives = [stamp(path) for name, path in wanted.files.items() if name.startswith("archives/")]
    message = Install(
        key=_digest(repr((pins, wanted.lines, wanted.constraints, archives)).encode()),
        pins=[*pins.values()],
        requirements=wanted.lines,
        constraints=wanted.constraints,
        files=[*wanted.files],
        wheels_key=_digest(b"".join(wheels.values())),
        wheels=[*wheels],
        needed=sorted(needed),
        variables=variables,
    )
    return Plan(message, {**wanted.files, **wheels, PIP: _pip(installed)}, notices)


def _pin(package: Distribution) -> str | None:
    """Return a requirement that pins this version, or None if the package must be sent because an index may have a namesake."""
    source = origin(package)
    url = source.get("url", "")
    if source and not (url.endswith(".whl") and is_compiled(package)):
        return None
    return (
        f"{name_of(package.name)} @ {url}" if url.startswith("http") else f"{name_of(package.name)}=={package.version}"
    )


def _follow(roots: Mapping[str, set[str]], among: Mapping[str, Distribution]) -> tuple[set[str], list[str]]:
    """Return the roots with their dependencies among these packages, and the requirements that lead to other packages."""
    found, further = [(name, extra) for name, extras in roots.items() for extra in ("", *extras)], set()
    for name, extra in found:
        for line in _requires(among[name], extra):
            if name_of(line) in among:
                found += {(name_of(line), each) for each in ("", *extras_of(line))} - {*found}
            else:
                further.add(line)
    return {name for name, _ in found}, sorted(further)


def _requires(package: Distribution, extra: str) -> Iterator[str]:
    for line in package.requires or ():
        if extra in map(name_of, EXTRA.findall(line) or [""]):
            yield EXTRA.sub('python_version >= "3"', line)  # pip evaluates the rest of the marker on the host


def _pip(installed: Mapping[str, Distribution]) -> bytes | Path:
    """Return a wheel of pip for the hosts that have none. It is empty if the local host has none either."""
    with suppress(KeyError, OSError, ValueError):
        return pack(installed["pip"])[1]
    folders = Path(sysconfig.get_path("stdlib"), "ensurepip/_bundled"), sysconfig.get_config_var("WHEEL_PKG_DIR")
    return next((path for folder in folders if folder for path in Path(folder).glob("pip-*.whl")), b"")


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]
