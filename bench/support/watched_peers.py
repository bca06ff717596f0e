"""Starts, kills and awaits peers that log JSON, and follows their memory."""

import json
import secrets
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from support import runs
from support.peak_memory import PeakMemory


@dataclass(frozen=True, slots=True)
class Watched:
    """One start of a command. `log` is the file with its standard error."""

    process: subprocess.Popen[bytes]
    memory: PeakMemory
    log: Path

    def events(self, name: str) -> list[dict[str, Any]]:
        found = []
        for line in self.log.read_text().splitlines():
            with suppress(ValueError):
                found += [json.loads(line)] if f'"event": "{name}"' in line else []
        return found


class WatchedPeers:
    """A context that kills its commands when it ends. They run in `folder`, which gets the file `secret`.

    Args:
        max_seconds: The deadline for all waits together.
    """

    def __init__(self, folder: Path, max_seconds: float) -> None:
        self.folder, self.started = folder, list[Watched]()
        self._killed: list[Watched] = []
        self._deadline, self._phase = time.monotonic() + max_seconds, "start"
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text(secrets.token_hex(16))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        for each in self.started:
            self.kill(each)

    def start(self, command: Sequence[str], *, with_children: bool = True) -> Watched:
        number = len(self.started)
        process = runs.start(["env", f"TMPDIR={self.folder}", *command], runs.Run("", ""), self.folder, number)
        memory = PeakMemory(process.pid, with_children=with_children, phase=self._phase)
        self.started.append(Watched(process, memory, self.folder / f"{number}.err"))
        return self.started[-1]

    def kill(self, peer: Watched) -> None:
        if peer not in self._killed:
            self._killed.append(peer)
            runs.kill(peer.process)
            peer.memory.stop()

    def wait(self, phase: str, is_over: Callable[[], object]) -> None:
        """Wait for the end of a phase. Exit with the log of a peer if it fails, if all have ended, or at the deadline."""
        self._phase, living = phase, [each for each in self.started if each not in self._killed]
        for each in living:
            each.memory.phase = phase
        while True:
            codes = [each.process.poll() for each in living]
            if not any(codes) and is_over():
                return
            if any(codes) or None not in codes or time.monotonic() > self._deadline:
                peer = next((each for each in living if each.process.returncode), living[-1])
                raise SystemExit(f"{peer.log.read_text()[-4000:]}\nthe phase {phase!r} failed; exit codes: {codes}")
            time.sleep(0.2)

    def finish(self) -> list[int]:
        """Wait until all commands have ended, and return the exit code of each start."""
        self.wait("end", lambda: all(each.process.poll() is not None for each in self.started))
        return [each.process.returncode for each in self.started]
