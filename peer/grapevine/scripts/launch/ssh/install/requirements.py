"""Rewrites a requirements file for a host, which has none of the files and folders that it names."""

import re
from collections.abc import Mapping
from importlib.metadata import Distribution
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from grapevine.scripts.launch.ssh.install.pip_runs import name_of
from grapevine.scripts.launch.ssh.install.wheels import GRAPEVINE, origin
from grapevine.system.exit_codes import ConfigError
from grapevine.system.text_file import read_text

OPTION: Final = re.compile(r"(?:-(?:-(?=requirement|constraint|find-links|editable)(\w)[\w-]+|([rcfe]))[\s=]*)?(.*)")
ARCHIVES: Final = (".whl", ".tar.gz", ".zip")


class Requirements:
    """Collects requirements files in a form that works on a host.

    Args:
        installed: The packages of the local host.

    Attributes:
        lines: Lines of the requirements file for pip.
        constraints: Lines of the constraints file for pip.
        own: The packages that are sent from the local host, with their extras.
        files: The archives to send, by their path relative to pip's working folder.
    """

    def __init__(self, installed: Mapping[str, Distribution]) -> None:
        self.lines: list[str] = []
        self.constraints: list[str] = []
        self.own: dict[str, set[str]] = {GRAPEVINE: set()}
        self.files: dict[str, Path] = {}
        self._installed = installed

    def read(self, path: Path, lines: list[str], above: tuple[Path, ...] = ()) -> None:
        """Add a file and those that it includes to `self.lines` or `self.constraints`. Raise ConfigError."""
        if path.resolve() in above:
            raise ConfigError(f"--requirements: {path} includes itself")
        try:
            text = re.sub(r"(?m)(^|[ \t])#.*", "", read_text(path))
        except OSError as error:
            raise ConfigError(f"--requirements: can't read {path}: {error.strerror}") from None
        for line in filter(None, map(str.strip, text.replace("\\\n", "").splitlines())):
            long, short, value = OPTION.findall(line)[0]
            option, place = long or short, value.strip("'\"")
            if option in ("r", "c") and "://" not in value:
                self.read(path.parent / place, lines if option == "r" else self.constraints, (*above, path.resolve()))
            elif option == "f":
                sent = self.send_folder(place, path.parent) or self.send_folder(place, Path())
                lines.append(f"--find-links {sent}" if sent else line)
            else:
                lines += self._requirement(value if option == "e" else line)

    def send_folder(self, place: str, start: Path) -> str | None:
        """Add a folder of wheels to the upload. Return its path for pip, or None for a URL or an absolute path on the host."""
        if Path(place).is_absolute() or not (start / place).is_dir():
            return None
        self.files |= {f"links/{each.name}": each for each in (start / place).iterdir() if each.name.endswith(ARCHIVES)}
        return "links"

    def _requirement(self, line: str) -> list[str]:
        """Return the lines for pip. There is none for Grapevine and for a project's folder."""
        target = re.split(r"\s*;|\s+--", line)[0]
        place = unquote(re.sub(r"^(.*@\s*)?file:(//)?|\[.*?\]$|#.*", "", target))
        is_path = "://" not in place and place[:1] != "-" and (place[:1] == "." or "/" in place)
        name = name_of(target.rpartition("egg=")[2])
        if name != GRAPEVINE and is_path and Path(place).is_dir():
            name = self._project_in(Path(place))
        elif name != GRAPEVINE:
            if place.endswith(ARCHIVES) and Path(place).is_file():
                self.files[sent := f"archives/{Path(place).name}"] = Path(place)
                return [sent + "".join(re.findall(r"\[.*?\]", target)) + line.removeprefix(target)]
            return [line]
        self.own.setdefault(name, set()).update(extras_of(target))
        return []

    def _project_in(self, folder: Path) -> str:
        for name, package in self._installed.items():
            url = origin(package).get("url", "")
            if url.startswith("file://") and Path(unquote(url.removeprefix("file://"))).resolve() == folder.resolve():
                return name
        raise ConfigError(
            f"--requirements: the hosts get the project in {folder} from this environment; run `pip install -e {folder}` here"
        )


def extras_of(requirement: str) -> set[str]:
    return {name_of(each.strip()) for found in re.findall(r"\[(.+?)\]", requirement) for each in found.split(",")}
