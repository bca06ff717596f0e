"""The installer's end of its connection to the launcher."""

import queue
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path

from grapevine.scripts.launch.ssh.messages import (
    SILENT_SECONDS,
    Failed,
    Install,
    Installed,
    Message,
    Part,
    Ping,
    encode,
    frames,
)
from grapevine.scripts.launch.ssh.transfer import Receiver


class Link:
    """The connection to the launcher. If it ends or is silent, the main thread gets SIGALRM."""

    def __init__(self) -> None:
        self.requests: queue.Queue[Install] = queue.Queue()
        self._sending, self._folder = threading.Lock(), Path()

    def send(self, message: Message, data: bytes = b"") -> None:
        with self._sending, suppress(OSError):
            sys.stdout.buffer.write(encode(message, data))
            sys.stdout.buffer.flush()

    def fetch(self, names: list[str], folder: Path) -> None:
        self._folder = folder
        self.send(Installed("", names))
        self.requests.get()

    def serve(self) -> None:
        receiver = Receiver()
        try:
            for message, data in frames(sys.stdin.buffer):
                signal.alarm(int(SILENT_SECONDS))
                if isinstance(message, Part):
                    receiver.add(message, data, self._folder / message.name)
                elif isinstance(message, Install):
                    self.requests.put(message)
                else:
                    self.send(Ping())
        except OSError as error:
            self.send(disk_failure(error))
        signal.setitimer(signal.ITIMER_REAL, 0.001)


def disk_failure(error: OSError) -> Failed:
    return Failed(f"it can't create its environment: {error}; --env XDG_CACHE_HOME=FOLDER selects another place")
