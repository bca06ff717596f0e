"""Starts the sites of an example, and follows their output."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from support.runs import ROOT

TIMEOUT: Final = 3600.0
EMULATED_DEVICE: Final = str(Path(__file__).with_name("emulated_device.py"))
VARIABLES: Final = {
    "HF_HUB_OFFLINE": "1",  # emulated hosts can't reach Hugging Face, so the benchmark fills the cache first
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
    "PYTHONPATH": str(ROOT),
}


class RunningSite:
    """A site's command, which runs in its own folder. Its output is appended to the file `log` there."""

    def __init__(self, words: Sequence[str], folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self._log, self._variables = folder / "log", os.environ | VARIABLES | {"XDG_STATE_HOME": str(folder)}
        with self._log.open("a") as log:
            self.process = subprocess.Popen(words, cwd=folder, env=self._variables, stdout=log, stderr=log)

    def find(self, pattern: str) -> list[str]:
        return re.findall(pattern, self._log.read_text(), re.MULTILINE)

    @property
    def steps(self) -> list[int]:
        return [*map(int, self.find(r"^step (\d+):"))]

    def invitation(self, host: Sequence[str], address: str) -> str:
        """Ask the run for its invitation, which it prints only to a terminal. `host` is the command prefix of this site."""
        self.wait(lambda: self.find("grapevine invite"))
        words = [*host, sys.executable, "-m", "grapevine", "invite", address]
        while not (found := re.search(rf"{re.escape(address)}/\S+", self._output_of(words))):
            self.wait(lambda: self.process.poll() is None)
        return found[0]

    def _output_of(self, words: Sequence[str]) -> str:
        return subprocess.run(words, env=self._variables, capture_output=True, text=True, timeout=120).stdout

    def wait(self, is_done: Callable[[], object]) -> None:
        until = time.monotonic() + TIMEOUT
        while not is_done():
            if time.monotonic() > until or (self.process.poll() is not None and not is_done()):
                raise SystemExit(
                    f"{self._log.parent.name} has failed or ended too early:\n{self._log.read_text()[-3000:]}"
                )
            time.sleep(0.2)

    def finish(self) -> None:
        self.wait(lambda: self.process.poll() == 0)


@contextmanager
def running(words: Sequence[str], folder: Path) -> Iterator[RunningSite]:
    site = RunningSite(words, folder)
    try:
        yield site
    finally:
        site.process.terminate()  # torchrun then ends its ranks
        site.process.wait(60)
