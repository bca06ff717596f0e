"""What the user sees of the hosts: the output of one of them, the warnings of all, and the files of `--log-dir`."""

import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from grapevine.channel.events import ClusterJoined, ClusterStarted, Event
from grapevine.scripts.launch.ssh.attempt import Attempt
from grapevine.scripts.launch.ssh.output import Stream
from grapevine.system.exit_codes import ConfigError

#: If the reader of the output is behind by this many bytes, further output is left out.
MAX_WAITING_BYTES: Final = 1 << 26
LEFT_OUT: Final = b"\ngrapevine: some output was dropped, because it was not read; --log-dir saves all of it\n"


class Terminal:
    """Shows and logs the output of the hosts.

    Attributes:
        shown: The attempt that the terminal follows.

    Raises:
        ConfigError: The log files can't be opened.
    """

    def __init__(self, names: list[str], log_dir: Path | None) -> None:
        self.shown: Attempt | None = None
        # A reader such as `less` can block a write for long, and the agents would end without their Pings.
        self._writer = ThreadPoolExecutor(1, "output")
        self._hosts: dict[int, str] = {}  # by the id of their first peer
        self._reworded: dict[tuple[str, str], str] = {}  # by the host and the message that it is about to print
        self._streams = {number: Stream(partial(self._write, number)) for number in (1, 2)}
        self._is_in_line = self._is_full = False
        self._num_given = self._num_written = 0  # bytes; only the writer changes the second number
        self._warnings: set[str] = set()
        self._logs = {name: log_dir / (re.sub(r"[/:]", "_", name) + ".log") for name in names} if log_dir else {}
        try:
            for path in self._logs.values():
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(b"")
        except OSError as error:
            raise ConfigError(f"--log-dir: can't write {error.filename}: {error.strerror}") from None

    def follow(self, attempt: Attempt) -> None:
        if (old := self.shown) is not attempt:
            self.shown = attempt
            for number, stream in self._streams.items():
                stream.follow(attempt.lines[number], has_failed=old is not None and old.ended.done())
            if attempt.page and attempt.is_running:  # the page of the last host may be gone
                self.notify(f"{attempt.name}: {attempt.page}")

    def see_event(self, attempt: Attempt, event: Event) -> None:
        """Prepare for the message of an event, which follows in the host's output."""
        if isinstance(event, ClusterStarted | ClusterJoined):
            self._hosts[event.peer] = attempt.name
        if (message := event.for_launcher(self._hosts)) != str(event):
            prefix = "warning: " * event.is_warning
            self._reworded[attempt.name, f"{prefix}{event}"] = prefix + message

    def add(self, attempt: Attempt, number: int, data: bytes) -> None:
        """Handle output of any host.

        Args:
            number: 1 for stdout, 2 for stderr.
        """
        self.log(attempt.name, data)
        if number == 2:
            attempt.see_errors(data)
        for piece in attempt.notices.split(data) if number == 2 else [data]:
            if isinstance(piece, bytes):
                self._streams[number].add(attempt.lines[number], piece)
                continue
            piece = self._reworded.pop((attempt.name, piece), piece)
            if piece.startswith("warning: "):
                if piece not in self._warnings:
                    self._warnings.add(piece)
                    self.notify(f"{attempt.name}: {piece}")
            elif attempt is self.shown:
                self.notify(f"{attempt.name}: {piece}")

    def notify(self, message: str) -> None:
        self._write(2, b"\n" * self._is_in_line + f"grapevine: {message}\n".encode(errors="backslashreplace"))

    def close(self) -> None:
        self._writer.shutdown()

    def _write(self, number: int, data: bytes) -> None:
        was_full, self._is_full = self._is_full, self._num_given - self._num_written > MAX_WAITING_BYTES
        if self._is_full:
            number, data = 2, b"" if was_full else LEFT_OUT
        if data:
            self._is_in_line = not data.endswith(b"\n") if number == 2 else self._is_in_line
            self._num_given += len(data)
            self._writer.submit(self._write_now, number, data)

    def _write_now(self, number: int, data: bytes) -> None:
        _write_all(number, data)
        self._num_written += len(data)

    def log(self, name: str, data: bytes) -> None:
        """Add to the file of a host in `--log-dir`."""
        if name in self._logs:
            try:
                with self._logs[name].open("ab") as file:
                    file.write(data)
            except OSError as error:
                self.notify(f"can't write {self._logs.pop(name)}: {error.strerror}; the rest of this output is lost")


def _write_all(number: int, data: bytes) -> None:
    with suppress(OSError):  # the stream may be closed, but the training goes on
        while data:
            data = data[os.write(number, data) :]
