"""The socket at which the training loops of this host connect to their daemon.

This module imports nothing that takes long, so that `grapevine run` can start the scripts before it loads the rest of the daemon.
"""

import asyncio
import contextlib
import secrets
import socket
import threading
from collections.abc import Callable
from multiprocessing.connection import Connection, Listener
from typing import cast

from grapevine.sites.channel.connection import receive, set_no_delay
from grapevine.sites.channel.messages import STOP_REQUEST, RegisterLoop


class ScriptListener:
    """Accepts the connections of the loops, on the loopback interface.

    Attributes:
        variable: Value of the environment variable DAEMON, which tells a loop how to connect.
        on_stop_request: Takes each connection with which a script requests a checkpoint.
    """

    def __init__(self) -> None:
        key = secrets.token_bytes(16)
        # With the default backlog of 1, loops that connect at the same time would wait a second for a TCP retransmission.
        self._listener = Listener(("127.0.0.1", 0), "AF_INET", backlog=socket.SOMAXCONN, authkey=key)
        host, port = cast(tuple[str, int], self._listener.address)
        self.variable = f"{host}:{port}:{key.hex()}"
        self.on_stop_request: Callable[[Connection], object] = Connection.close
        self._is_closed = False
        self._loops: dict[int, asyncio.Future[Connection]] = {}
        self._events = asyncio.get_running_loop()
        threading.Thread(target=self._accept, name="accept loops", daemon=True).start()

    def loop(self, number: int) -> asyncio.Future[Connection]:
        return self._loops.setdefault(number, self._events.create_future())

    def _accept(self) -> None:
        while not self._is_closed:
            try:
                connection = self._listener.accept()
                entered = receive(connection)
            except Exception:  # the listener is closed, or another program of this host has connected without the key
                continue
            if isinstance(entered, RegisterLoop):
                set_no_delay(connection)
                self._events.call_soon_threadsafe(self._enter, entered.number, connection)

    def _enter(self, number: int, connection: Connection) -> None:
        if number == STOP_REQUEST:
            self.on_stop_request(connection)
        elif not (waiting := self.loop(number)).done():
            waiting.set_result(connection)

    def close(self) -> None:
        self._is_closed = True
        with contextlib.suppress(OSError):
            self._listener.close()
