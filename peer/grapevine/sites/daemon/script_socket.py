"""The daemon's end of a connection to a script, for all engines."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from multiprocessing.connection import Connection

from grapevine.sites.channel.connection import set_no_delay


class ScriptSocket:
    """A message connection to a script. `write` is thread-safe; all other methods must run on the event loop."""

    def __init__(self, connection: Connection) -> None:
        self.is_closed = False
        self.num_received = 0
        self._connection = connection
        self._events = asyncio.get_running_loop()
        self._writing = threading.Lock()

    def listen[M](
        self, decode: Callable[[bytes], M], on_message: Callable[[M], object], on_end: Callable[[], object]
    ) -> None:
        """Read the messages of the script from now on.

        Args:
            on_end: Called if the script has ended; it must call `close`.
        """

        def read() -> None:
            try:
                message = decode(self._connection.recv_bytes())
            except EOFError, OSError, ValueError:
                on_end()
            else:
                self.num_received += 1
                on_message(message)

        self._events.add_reader(self._connection.fileno(), read)
        set_no_delay(self._connection)  # uvloop has made it non-blocking, but a long message arrives in several parts

    def write(self, data: bytes) -> None:
        if not self.is_closed:
            with self._writing, suppress(OSError, ValueError):  # the reader notices that the script has ended
                self._connection.send_bytes(data)

    def close(self, writer: Executor | None = None) -> None:
        """Close the connection.

        Args:
            writer: A thread that may be inside `write`. It closes the descriptor afterwards.
        """
        if self.is_closed:
            return
        self.is_closed = True
        self._events.remove_reader(self._connection.fileno())
        if writer is None:
            self._connection.close()
        else:
            writer.submit(self._connection.close)
