"""Keeps Docker's restart policy from repeating a finished run or a lasting error.

Only `unless-stopped` brings a container back after a restart of the engine, but it also restarts a container after every exit. So a
container whose outcome is final writes a note and exits with its real code, which `docker wait` reports. When Docker starts it again,
it finds the note and stays idle.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from grapevine.system.exit_codes import ExitCode

from .join import CannotJoin

#: An idle container has its exit code in this file, for docker/ready.sh. A restart empties the folder.
OUTCOME_FILE = Path("/dev/shm/grapevine-exit-code")
#: Another attempt would end in the same way.
FINAL = frozenset((ExitCode.OK, ExitCode.CONFIG, ExitCode.NONFINITE, ExitCode.INCOMPLETE, ExitCode.EVICTED))
#: A container gives up after this many other failures in a row. An attempt that lasts STEADY_SECONDS resets the count.
MAX_FAILURES, STEADY_SECONDS = 5, 600.0
#: Docker delays a restart by at most a minute. A later start comes from the user.
BACKOFF_SECONDS = 70.0
STOPS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class Attempt(NamedTuple):
    """How the work of a container ended.

    Attributes:
        is_stopped: Whether the user or the engine has stopped the container.
        has_checkpoints: Whether another attempt would notice that the run has finished.
    """

    code: int
    is_stopped: bool = False
    has_checkpoints: bool = False


def run_process(command: Iterable[str], environment: dict[str, str]) -> Attempt:
    """Run a command, and forward the signals that stop a container."""
    process, is_stopped = subprocess.Popen(list(command), env=environment), False

    def forward(number: int, _: object) -> None:
        nonlocal is_stopped
        is_stopped = True
        process.send_signal(number)

    for number in STOPS:
        signal.signal(number, forward)
    code = process.wait()
    return Attempt(code if code >= 0 else 128 - code, is_stopped)


def stay_idle(code: int) -> None:
    """Show the outcome, and wait until the container is stopped."""
    signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)
    failure = f"failed with exit code {code} (see above); to try again: docker compose restart"
    print(f"grapevine: this container is idle, because it has {failure if code else 'finished'}", file=sys.stderr)
    OUTCOME_FILE.write_text(str(code))
    signal.sigwait(STOPS)


@dataclass
class Supervisor:
    """Decides at each start of a container whether it works or stays idle.

    Attributes:
        note: A file of this container that survives its restarts.
        final: The exit codes after which there is no further attempt.
        policy: Docker's restart policy for the container.
    """

    note: Path
    final: Collection[int] = FINAL
    policy: str = os.environ.get("PEER_RESTART", "no")
    idle: Callable[[int], None] = stay_idle
    now: Callable[[], float] = time.time

    def run(self, work: Callable[[], Attempt]) -> int:
        """Call `work` unless the last attempt was final. Return the exit code of the container."""
        note, began = self._read(), self.now()
        if note and not note.get("is_permanent"):
            self._write()
        if note.get("is_permanent") or began < note.get("idle_before", 0):
            self.idle(int(note["code"]))
            return int(note["code"])
        try:
            code, is_stopped, has_checkpoints = work()
        except CannotJoin as error:
            print(f"grapevine: {error}", file=sys.stderr)
            code, is_stopped, has_checkpoints = Attempt(error.code)
        if is_stopped or self.policy == "no" or (not code and self.policy.startswith("on-failure")):
            return code
        failures = 1 + (note.get("failures", 0) if self.now() < began + STEADY_SECONDS else 0)
        # Without checkpoints, the next start of the engine would train again, and replace the model.
        is_permanent = code in (ExitCode.OK, ExitCode.INCOMPLETE) and not has_checkpoints
        if code not in self.final and failures < MAX_FAILURES:
            self._write(failures=failures)
        elif not self._write(code=code, idle_before=self.now() + BACKOFF_SECONDS, is_permanent=is_permanent):
            self.idle(code)
        return code

    def _read(self) -> dict[str, float]:
        try:
            return dict(json.loads(self.note.read_text()))
        except OSError, ValueError:
            return {}

    def _write(self, **note: float) -> bool:
        try:
            self.note.parent.mkdir(exist_ok=True)
            self.note.write_text(json.dumps(note))
        except OSError:
            return False
        return True
