"""One ssh connection to the agent of a host, or to its installer."""

import asyncio
import os
import re
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

from grapevine.scripts.launch.ssh import messages
from grapevine.scripts.launch.ssh.messages import Ended, Events, Failed, Message, Output, Part, Ping, Progress
from grapevine.scripts.launch.ssh.pythons import MISSING, Search
from grapevine.system.event_loop import first_of
from grapevine.system.version import __version__

#: Several connections can't ask for passwords in one terminal. All other settings come from the user's configuration.
OPTIONS: Final = (
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
    "RemoteCommand=none",
)
#: How long an agent has to start, and to end.
START_SECONDS, END_SECONDS = 90.0, 20.0
#: A request fails if the agent sends no answer, progress or part of a file for this many seconds, as when its disk hangs.
ANSWER_SECONDS: Final = 600.0
#: Errors of ssh that another attempt does not fix.
REFUSED: Final = re.compile("Permission denied|Host key verification failed|Too many authentication failures")
#: Lines to skip when looking for the cause of an ssh failure: follow-up errors, as from a jump host or ProxyCommand, and non-errors.
NO_CAUSE: Final = re.compile(
    r".*UNKNOWN port 65535|(kex|ssh)_exchange_identification|stdio forwarding failed|Disconnected from|Killed by signal|"
    r"Warning: Permanently added|debug\d:|Transferred:|Bytes per second|Authenticated to|\s*$"
)


class Lost(Exception):
    """The host is unreachable, or the connection to it was lost."""


class Unusable(Exception):
    """The user must change something before the host can participate. The message is the reason and the fix."""


def cause_in(errors: str) -> str:
    """Return the line of ssh's errors that explains why it has ended."""
    lines = errors.strip().splitlines()
    causes = [line for line in lines if not NO_CAUSE.match(line)]
    if "UNKNOWN port 65535" not in errors:
        return (causes or lines or ["the connection ended"])[-1].rstrip(".")
    if not causes:
        return "its jump host or ProxyCommand closed the connection"
    cause, count = re.subn(r"channel \d+: open failed: ", "", causes[-1].rstrip("."))
    return f"its jump host can't connect to it: {cause}" if count else f"{cause} (with a jump host or ProxyCommand)"


class Connection:
    """Sends requests to a host over ssh, and dispatches its replies and events.

    Attributes:
        on_event: Called with each Output, Events, Ended, Ping and Progress.
        on_part: Called with each Part.
        closed: Done when the connection has ended, with the reason.
        heard_at: When the last bytes arrived.
    """

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self.on_event: Callable[[Message, bytes], object] = lambda message, data: None
        self.on_part: Callable[[Part, bytes], object] = lambda part, data: None
        self.closed: asyncio.Future[Lost | Unusable] = asyncio.get_running_loop().create_future()
        self._process, self._input, self._output = process, process.stdin, process.stdout
        self._answers: asyncio.Queue[Message | None] = asyncio.Queue()
        self._num_asked = self._num_parts = 0  # requests without an answer, and Parts and Progress so far
        self._errors, self.heard_at = b"", time.monotonic()
        self._tasks = [asyncio.create_task(self._read_errors())]

    def post(self, message: Message, data: bytes = b"") -> None:
        if not self.closed.done() and not self._input.is_closing():
            self._input.write(messages.encode(message, data))

    async def send(self, message: Message, data: bytes = b"") -> None:
        """Send a message, and wait for the write buffer to drain. Raise Lost or Unusable."""
        self.post(message, data)
        if self._input.transport.get_write_buffer_size():  # a silent agent reads nothing, and `_read` notices it
            with suppress(OSError):
                await first_of(self._input.drain(), asyncio.shield(self.closed))
        if self._input.is_closing():
            await asyncio.shield(self.closed)
        if self.closed.done():
            raise self.closed.result()

    async def ask[T](self, message: Message, kind: type[T]) -> T:
        """Send a request and return the reply. Raise Lost or Unusable."""
        self._num_asked += 1
        await self.send(message)
        while not self.closed.done():
            num_parts = self._num_parts
            try:
                answer = await asyncio.wait_for(self._answers.get(), ANSWER_SECONDS)
            except TimeoutError:
                if num_parts == self._num_parts:
                    self._end(Lost(f"no answer within {ANSWER_SECONDS:g} s"))
            else:
                if isinstance(answer, kind):
                    return answer
                self._end(Unusable(f"it did not answer with a {kind.__name__}"))
        raise self.closed.result()

    async def open(self, name: str, search: Search) -> None:
        """Start the agent. Raise Lost or Unusable."""
        if not self._input.is_closing():  # ssh may have failed already
            self._input.write(os.fsencode(search.script))
        while line := (await self._output.readline()).decode(errors="replace"):
            if line.startswith(messages.GREETING):
                if (version := line.split()[-1]) != __version__:
                    raise Unusable(f"it has Grapevine {version}, but the local host has {__version__}; add --install")
                self._tasks += [asyncio.create_task(self._read()), asyncio.create_task(self._ping())]
                return
            if line.startswith(MISSING):
                raise Unusable(search.explain(line))
        reason = await self._reason()
        if REFUSED.search(reason):
            raise Unusable(
                f"{reason}; `ssh {name}` must work without a prompt, so run it once, and use ssh-copy-id or ssh-add"
            )
        raise Lost(reason) if self._process.returncode == 255 else Unusable(f"Grapevine can't start there: {reason}")

    async def close(self) -> None:
        """Wait until the agent has removed its processes and files."""
        self._end(Lost("the connection was closed"))
        self._input.close()
        ending = asyncio.create_task(asyncio.wait_for(self._process.wait(), END_SECONDS))
        try:
            await asyncio.wait([ending])
        finally:
            await asyncio.gather(ending, return_exceptions=True)  # also if the launcher ends meanwhile
            for task in self._tasks:
                task.cancel()
            with suppress(ProcessLookupError):
                self._process.kill()

    def _end(self, reason: Lost | Unusable) -> None:
        if not self.closed.done():
            self.closed.set_result(reason)
            self._answers.put_nowait(None)

    async def _reason(self) -> str:
        """Return why ssh has ended."""
        await asyncio.wait(self._tasks[:1], timeout=1.0)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._process.wait(), 1.0)
        return cause_in(self._errors.decode(errors="replace"))

    async def _read_errors(self) -> None:
        assert self._process.stderr is not None
        while data := await self._process.stderr.read(4096):
            self._errors = (self._errors + data)[-4096:]

    async def _read(self) -> None:
        try:
            while True:
                lengths = messages.LENGTHS.unpack(await self._read_bytes(messages.LENGTHS.size))
                if max(lengths) > messages.MAX_BYTES:
                    raise ValueError(f"a frame of {max(lengths)} bytes")
                text, data = [await self._read_bytes(length) for length in lengths]
                message = messages.decode(text)
                if self.closed.done():
                    continue
                if isinstance(message, Failed):
                    self._end(Unusable(message.reason))
                elif isinstance(message, Output | Events | Ended | Ping | Progress):
                    self._num_parts += isinstance(message, Progress)
                    self.on_event(message, data)
                elif isinstance(message, Part):
                    self._num_parts += 1
                    self.on_part(message, data)
                elif self._num_asked:
                    self._num_asked -= 1
                    self._answers.put_nowait(message)
                else:
                    raise ValueError("an answer without a request")
        except TimeoutError:
            self._end(Lost(f"it has been silent for {messages.SILENT_SECONDS:g} s"))
        except asyncio.IncompleteReadError, OSError:
            self._end(Lost(await self._reason()))
        except Exception as error:  # else the launcher would wait for this host forever
            self._end(Unusable(f"its message caused {error!r}"))

    async def _read_bytes(self, count: int) -> bytes:
        """Read bytes, or raise TimeoutError or IncompleteReadError. The timeout applies per chunk, because the link may be slow."""
        data = bytearray()
        while len(data) < count:
            async with asyncio.timeout(messages.SILENT_SECONDS):
                data += await self._output.readexactly(min(count - len(data), 1 << 14))
            self.heard_at = time.monotonic()
        return bytes(data)

    async def _ping(self) -> None:
        while True:
            await asyncio.sleep(messages.PING_SECONDS)
            self.post(Ping())


@asynccontextmanager
async def connect(name: str, search: Search) -> AsyncIterator[Connection]:
    """Yield a connection to a new agent on a host. Raise Lost or Unusable."""
    pipe = asyncio.subprocess.PIPE
    # In a session of its own, ssh does not get the terminal's ctrl-C, and can still fetch the results.
    process = await asyncio.create_subprocess_exec(
        *("ssh", "-T", *(f"-o{option}" for option in OPTIONS), "--", name, "sh"),
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        start_new_session=True,
    )
    connection = Connection(process)
    try:
        try:
            await asyncio.wait_for(connection.open(name, search), START_SECONDS)
        except (TimeoutError, asyncio.CancelledError) as error:
            with suppress(ProcessLookupError):
                process.kill()
            if isinstance(error, TimeoutError):
                raise Lost(f"no answer within {START_SECONDS:g} s") from None
            raise
        yield connection
    finally:
        await connection.close()
