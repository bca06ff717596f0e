"""Tests the daemon's end of the connection to a script."""

import asyncio
import os

import uvloop

from grapevine.sites.core.daemon_connection import connect
from grapevine.sites.daemon.listener import ScriptListener
from grapevine.sites.daemon.script_socket import ScriptSocket


def test_a_message_that_exceeds_the_buffers_of_the_socket_is_not_the_end_of_the_script() -> None:
    size, sizes = 1 << 24, list[int]()

    def script(variable: str) -> None:
        with connect(variable, 0) as connection:
            connection.send_bytes(bytes(size))

    async def daemon() -> None:
        listener, ended = ScriptListener(), asyncio.Event()
        sending = asyncio.create_task(asyncio.to_thread(script, listener.variable))
        socket = ScriptSocket(connection := await listener.loop(0))
        listener.close()

        def end() -> None:
            socket.close()
            ended.set()

        socket.listen(len, sizes.append, end)
        blocks = os.get_blocking(connection.fileno())
        await asyncio.gather(sending, ended.wait())
        assert blocks, "the message has only arrived because the script was faster than the daemon"

    uvloop.run(daemon())
    assert sizes == [size]
