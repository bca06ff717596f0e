"""Runs a forwarder on the launcher's host, and keeps an ssh tunnel (`ssh -R`) from each host to it.

A tunnel has its own ssh connection if possible, so that gradients do not wait behind files, and the script survives its loss.
"""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from grapevine.scripts.launch.ssh.connection import OPTIONS, START_SECONDS, Connection, Lost, Unusable, cause_in
from grapevine.scripts.launch.ssh.job import Job
from grapevine.scripts.launch.ssh.messages import Tunnel
from grapevine.security.keyring import find_keyring
from grapevine.security.secret import VARIABLE
from grapevine.system.event_loop import cancel_and_wait, first_of, spawn
from grapevine.system.exit_codes import ConfigError

#: Port forwardings from the user's ssh config may fail, because the agent's connection holds their ports. ssh logs our failure at INFO.
TUNNEL_OPTIONS: Final = (*OPTIONS, "ExitOnForwardFailure=no", "ClearAllForwardings=no", "LogLevel=INFO")
#: sshd refuses a port that is in use and a forbidden one in the same way, so several random ports are tried.
PORTS, NUM_TRIES = range(20000, 32768), 3
#: Linear backoff between attempts: the increment and the maximum, in seconds.
FIRST_PAUSE, LAST_PAUSE = 0.5, 10.0
#: The time limit for a command of ssh that opens no connection.
LOCAL_SECONDS: Final = 5.0
IS_OPEN: Final = "tunnel-is-open"
FORBIDDEN: Final = (
    "its sshd forbids port forwarding (see AllowTcpForwarding, DisableForwarding and PermitListen in sshd_config, "
    "and the options of your key in authorized_keys)"
)


class Tunnels:
    def __init__(self, job: Job, notify: Callable[[str], object]) -> None:
        self._job, self._notify = job, notify
        self._stack, self._starting, self._port = AsyncExitStack(), asyncio.Lock(), 0
        self._tasks: set[asyncio.Task[None]] = set()

    async def open(self, name: str, agent: Connection) -> str:
        """Keep a tunnel open as long as the connection to the agent lasts. Return why that is impossible, or ""."""
        try:
            await self._start_forwarder()
        except (ConfigError, OSError) as error:
            return f"the local host can't forward connections ({error})"
        outcome: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        task = spawn(self._tasks, self._keep(name, agent, outcome))
        await first_of(asyncio.shield(outcome), asyncio.shield(task))
        return outcome.result() if outcome.done() else str(agent.closed.result())

    async def close(self) -> None:
        """Call this after the connections to the agents have ended."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=LOCAL_SECONDS)
        await cancel_and_wait(self._tasks)
        await self._stack.aclose()

    async def _start_forwarder(self) -> None:
        from grapevine.transport.forwarding.standalone import serve_forwarder  # gRPC takes long to import

        async with self._starting:
            if not self._port:
                folder = self._job.options.given.get("certificates")
                keyring = find_keyring(Path(folder) if folder else None, None, {VARIABLE: self._job.secret})
                assert keyring is not None
                # The supervisor chooses the host that begins the run, so the forwarder never does.
                serving = serve_forwarder("127.0.0.1:0", keyring.credentials(), wait_seconds=math.inf)
                self._port = (await self._stack.enter_async_context(serving)).port

    async def _keep(self, name: str, agent: Connection, outcome: asyncio.Future[str]) -> None:
        num_failures = 0
        while not agent.closed.done():
            port = random.choice(PORTS)
            try:
                async with _tunnel(name, port, self._port) as output:
                    agent.post(Tunnel(port))
                    num_failures = 0
                    if outcome.done():
                        self._notify(f"the ssh tunnel of {name} is open again")
                    else:
                        outcome.set_result("")
                    await first_of(_discard(output), asyncio.shield(agent.closed))
            except (Lost, Unusable, OSError) as error:
                num_failures += 1
                if num_failures == NUM_TRIES and not outcome.done():
                    outcome.set_result(str(error))
                    return
                if num_failures == 1 and outcome.done():
                    self._notify(f"can't reopen the ssh tunnel of {name}: {error}; trying again")
            await asyncio.wait([agent.closed], timeout=min(FIRST_PAUSE * max(num_failures, 1), LAST_PAUSE))


async def setting(name: str, key: str) -> str:
    """Return a value of ssh's configuration for a destination, or "".

    Args:
        key: The option's name, in lower case.
    """
    lines = (await _ask_ssh("-G", "--", name)).splitlines()
    return next((line.partition(" ")[2] for line in lines if line.startswith(f"{key} ")), "")


@asynccontextmanager
async def _tunnel(name: str, port: int, target: int) -> AsyncIterator[asyncio.StreamReader]:
    """Forward a remote port to a local one inside a `with` block, and yield ssh's output. Raise Lost or Unusable."""
    forwarding = f"-R127.0.0.1:{port}:127.0.0.1:{target}"
    async with AsyncExitStack() as stack:
        try:
            output = await stack.enter_async_context(_connect(name, port, forwarding, "-oControlPath=none"))
        except Lost:
            # If a login needs a password or a second factor, only the user's ControlMaster reaches the host.
            if not (path := await setting(name, "controlpath")):
                raise
            # The master would keep the forwarding. With the user's configuration, ssh would cancel theirs too.
            stack.push_async_callback(_ask_ssh, "-F/dev/null", "-S", path, "-Ocancel", forwarding, "--", name)
            output = await stack.enter_async_context(_connect(name, port, forwarding, "-oControlMaster=no"))
        yield output


@asynccontextmanager
async def _connect(name: str, port: int, *words: str) -> AsyncIterator[asyncio.StreamReader]:
    """Run ssh with more arguments, and yield its output once it forwards the remote port. Raise Lost or Unusable."""
    options = [f"-o{option}" for option in TUNNEL_OPTIONS]
    # Unlike -N, `cat` ends the connection if the launcher is killed.
    async with _ssh("-T", *options, *words, "--", name, f"echo {IS_OPEN}; exec cat") as output:
        try:
            text = await asyncio.wait_for(output.readuntil(IS_OPEN.encode()), START_SECONDS)
        except asyncio.IncompleteReadError as error:
            text = error.partial
        except TimeoutError, asyncio.LimitOverrunError:
            text = b"no answer"
        if b"forwarding failed for listen port %d" % port in text:
            raise Unusable(FORBIDDEN)
        if not text.endswith(IS_OPEN.encode()):
            raise Lost(f"the ssh connection for its tunnel failed ({cause_in(text.decode(errors='replace'))})")
        yield output


async def _discard(output: asyncio.StreamReader) -> None:
    while await output.read(4096):
        pass


async def _ask_ssh(*words: str) -> str:
    with suppress(TimeoutError):
        async with _ssh(*words) as output:
            return (await asyncio.wait_for(output.read(), LOCAL_SECONDS)).decode(errors="replace")
    return ""


@asynccontextmanager
async def _ssh(*words: str) -> AsyncIterator[asyncio.StreamReader]:
    """Run ssh inside a `with` block, and yield its output and errors."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        "ssh", *words, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.STDOUT, start_new_session=True
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        yield process.stdout
    finally:
        process.stdin.close()
        if not process.stdout.at_eof():
            with suppress(ProcessLookupError):
                process.terminate()
        try:
            await asyncio.wait_for(process.wait(), LOCAL_SECONDS)
        except TimeoutError:
            with suppress(ProcessLookupError):
                process.kill()
