"""The launcher's side of an installation: it starts the installer on a host, sends the files, and shows the progress."""

import asyncio
import stat
import time
from collections.abc import Iterator, Sequence
from functools import partial
from importlib import resources
from pathlib import Path
from typing import Final

from grapevine.scripts.launch.ssh import transfer
from grapevine.scripts.launch.ssh.connection import Connection, Unusable, connect
from grapevine.scripts.launch.ssh.install.plan import Plan
from grapevine.scripts.launch.ssh.messages import Installed, Message, Output, Part, Progress
from grapevine.scripts.launch.ssh.pythons import installer_search
from grapevine.scripts.launch.ssh.terminal import Terminal

#: Modules that are sent to a host as source, in dependency order. The local host may be unable to import them.
MODULES: Final = (
    "system.version",
    *(
        f"scripts.launch.ssh.{name}"
        for name in ("messages", "transfer", "install.link", "install.pip_runs", "install.installer")
    ),
)
LOADER: Final = """
import sys, types
for name, source in {sources!a}:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
module.main()
"""
#: Minimum seconds between two progress lines, and between two identical ones.
PROGRESS_SECONDS, SAME_SECONDS = 5.0, 30.0
INSTALL_HOURS: Final = 4


class Installations:
    """Runs the installers on the hosts, and shows their progress.

    Args:
        pythons: The values of `--python`.
    """

    def __init__(self, plan: Plan, pythons: Sequence[str], terminal: Terminal) -> None:
        self._plan, self._terminal = plan, terminal
        sources = [(f"grapevine.{name}", _source(name)) for name in MODULES]
        self._search = installer_search(pythons, LOADER.format(sources=sources))
        self._states: dict[str, str] = {}  # of the hosts that install now
        self._shown, self._shown_at = "", time.monotonic()
        for notice in plan.notices:
            terminal.notify(notice)

    async def prepare(self, name: str) -> str:
        """Install the environment on a host, and return the path of its interpreter. Raise Lost or Unusable."""
        began = time.monotonic()
        try:
            async with connect(name, self._search) as connection, asyncio.timeout(3600 * INSTALL_HOURS):
                connection.on_event = partial(self._see, name)
                while not (answer := await connection.ask(self._plan.message, Installed)).python:
                    await self._upload(name, connection, answer.lacking)
            if name in self._states:
                self._terminal.notify(f"{name}: the environment is ready after {time.monotonic() - began:.0f} s")
            return answer.python
        except TimeoutError:
            raise Unusable(f"its installation did not finish within {INSTALL_HOURS} hours") from None
        finally:
            self._states.pop(name, None)

    async def _upload(self, name: str, connection: Connection, files: Sequence[str]) -> None:
        try:
            for number, file in enumerate(filter(self._plan.files.__contains__, files), 1):
                for part, data in _parts(file, self._plan.files[file]):
                    self._show(name, f"receiving file {number} of {len(files)}")
                    await connection.send(part, data)
        except OSError as error:
            raise Unusable(f"can't copy {error.filename} to it: {error.strerror}") from None

    def _see(self, name: str, message: Message, data: bytes) -> None:
        match message:
            case Output():
                self._terminal.log(name, data)
            case Progress(text, is_notice=True):
                self._terminal.notify(f"{name}: {text}")
            case Progress(text):
                self._show(name, text)

    def _show(self, name: str, state: str) -> None:
        """Print one rate-limited progress line for all hosts."""
        self._states[name] = state
        groups: dict[str, list[str]] = {}
        for host, each in sorted(self._states.items()):
            groups.setdefault(each, []).append(host)
        line = "; ".join(f"{', '.join(hosts)}: {each}" for each, hosts in groups.items())
        if time.monotonic() >= self._shown_at + (SAME_SECONDS if line == self._shown else PROGRESS_SECONDS):
            self._shown, self._shown_at = line, time.monotonic()
            self._terminal.notify(line)


def _source(module: str) -> str:
    return resources.files("grapevine").joinpath(f"{module.replace('.', '/')}.py").read_text("utf-8")


def _parts(name: str, file: bytes | Path) -> Iterator[tuple[Part, bytes]]:
    if isinstance(file, Path):
        yield from transfer.parts(name, file)
        return
    for start in range(0, len(file) or 1, transfer.PART_BYTES):
        end = start + transfer.PART_BYTES
        yield Part(name, stat.S_IFREG | 0o600, 0, not start, end >= len(file)), file[start:end]
