"""A TCP proxy between two peers. A test can break its connections (`cut`), block them without an error (`stall`), and restore them
(`heal`)."""

import asyncio
import math

LOOP_TURNS_TO_ACCEPT = 5


class Proxy:
    """Accepts connections on a free port and forwards them to `target`, "host:port". Each direction carries `bytes_per_second`."""

    def __init__(self, target: str) -> None:
        self.bytes_per_second = math.inf
        self._host, _, port = target.rpartition(":")
        self._port = int(port)
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._may_forward = asyncio.Event()
        self._may_forward.set()
        self._accepts = True
        self._server: asyncio.Server | None = None

    async def start(self) -> str:
        """Start to accept connections. Return the address of the proxy."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        return f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def stall(self) -> None:
        """Stop forwarding data. The connections stay open, so neither end gets an error."""
        self._may_forward.clear()

    def cut(self) -> None:
        """Abort all connections, and also new ones until `heal` is called."""
        self._accepts = False
        for writer in self._writers:
            writer.transport.abort()

    def heal(self) -> None:
        self._accepts = True
        self._may_forward.set()

    async def stop(self) -> None:
        assert self._server is not None
        self._server.close()
        # The event loop may have accepted a connection, but not called `_accept` yet. Wait for this call, so that `cut` also aborts the new
        # connection.
        for _ in range(LOOP_TURNS_TO_ACCEPT):
            await asyncio.sleep(0)
        self.cut()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self._writers.add(writer)
        try:
            if self._accepts:
                target_reader, target_writer = await asyncio.open_connection(self._host, self._port)
                self._writers.add(target_writer)
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._forward(reader, target_writer))
                    group.create_task(self._forward(target_reader, writer))
                target_writer.close()
        except OSError, asyncio.CancelledError:
            pass
        finally:
            writer.transport.abort()
            self._tasks.discard(task)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(16384):
                await self._may_forward.wait()
                writer.write(data)
                await writer.drain()
                await asyncio.sleep(len(data) / self.bytes_per_second)
        except OSError:
            pass
        finally:
            writer.transport.abort()
