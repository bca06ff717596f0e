"""Forwards a signal from `grapevine run` to a script exactly once.

`kill` reaches only the command, but a terminal or Slurm also reaches its scripts. The command can't see the difference. So each script
records its signals, and the command sends only those that are missing after a moment. If the handler of the script has not run by then,
Python merges the two signals."""

import mmap
import signal
import time
from pathlib import Path
from typing import Final

#: If the script received a signal more than this many seconds before the command did, the two count as separate signals.
SAME_SECONDS: Final = 5.0
_NONE, _PASSED = 0.0, -1.0


class Receipts:
    """When a script received each signal directly. The record is shared memory, because the file functions of a script are patched.

    Args:
        folder: The command's temporary folder.
        number: The script's process number.
    """

    def __init__(self, folder: Path, number: int) -> None:
        with (folder / f"signals-{number}").open("a+b") as file:
            file.write(bytes(8 * signal.NSIG - file.tell()))
            file.flush()
            self._times = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")

    def record(self, sign: int) -> None:
        """Record that the script's signal handler was called."""
        self._times[sign] = _NONE if self._times[sign] == _PASSED else time.time()

    def claim(self, sign: int) -> bool:
        """Return whether the command must forward a signal, because the script did not receive it directly."""
        is_missing = self._times[sign] < time.time() - SAME_SECONDS
        self._times[sign] = _PASSED if is_missing else _NONE
        return is_missing

    def close(self) -> None:
        self._times.release()
