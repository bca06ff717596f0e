"""Simulates an interruption at the worst moment: a process of `grapevine compare --simulate` has sent only the beginning of its report.
test_run.py uses this function in place of `simulate`."""

import os
import signal
import struct
import sys
import time

from grapevine.options.config import Config


def send_partial_report(config: Config) -> None:
    """Announce a message of a million bytes to the parent process, but send only four bytes of it. Then interrupt the parent process, whose
    process id is in `config.run`."""
    # The connection to the parent process; a variable in the code of the process pool.
    results = sys._getframe(1).f_locals["result_queue"]
    os.write(results._writer.fileno(), struct.pack("!i", 1_000_000) + b"half")
    time.sleep(0.2)  # until the parent process has read the bytes
    os.kill(int(config.run), signal.SIGINT)
    time.sleep(100)
