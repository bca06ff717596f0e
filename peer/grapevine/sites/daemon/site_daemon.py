"""The daemon process of `grapevine.Gossip`. It connects the training loop that has started it to a run.

The loop's arguments are validated here, because in the user's process a file such as `decimal.py` could shadow a module that validation
imports. This process prints one line of JSON: either an error, or the address for the loop and the `ClusterRequest`.
"""

import asyncio
import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from grapevine.checkpoints.folder import check_writable
from grapevine.options.interfaces import GOSSIP, LOOP
from grapevine.options.request import ClusterRequest
from grapevine.options.scripts import read_options
from grapevine.sites.channel.messages import FOR_SCRIPT
from grapevine.sites.daemon.listener import ScriptListener
from grapevine.sites.daemon.session import Session
from grapevine.system.address import Address
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal

#: The interval at which the subprocess checks whether its script is alive, in seconds.
ORPHAN_SECONDS: Final = 0.5


def request_of_join(
    addresses: list[str], file: str | None, typed: Mapping[str, Any], interface: str = LOOP, *, grows: bool = False
) -> ClusterRequest:
    """Return the request for these arguments of `grapevine.join` or `grapevine.Gossip`. Raises ConfigError."""
    for each in [*addresses, *filter(None, [typed.get("listen"), typed.get("announce")])]:
        Address.parse(str(each))
    request = read_options(typed, None if file is None else Path(file), interface=interface).request(
        addresses, grows=grows
    )
    if interface == GOSSIP and not request.is_gossip:
        raise ConfigError("grapevine.Gossip can't shard a batch, as shared-batch does; use ring-all-reduce or dpsgd")
    if request.checkpoint is not None:
        if not request.is_gossip:
            raise ConfigError("--checkpoint: with shared-batch, only `grapevine run` can save and continue a script")
        check_writable(Path(request.checkpoint))
    return request


#: The request of a loop, and a function that builds its session.
Prepared = tuple[ClusterRequest, Callable[[], Session]]


async def prepare_site(script: str, addresses: list[str], file: str | None, typed: Mapping[str, Any]) -> Prepared:
    from grapevine.sites.daemon.arrival import arrive  # `grapevine.join` must not wait for these imports
    from grapevine.sites.daemon.open_session import session_of

    def make(places: list[str], options: Mapping[str, Any], grows: bool) -> ClusterRequest:
        return request_of_join(places, file, options, GOSSIP, grows=grows)._replace(script=script)

    arrival = await arrive(addresses, file, typed, make)
    return arrival.request, lambda: session_of(arrival)


async def serve(prepare: Callable[..., Coroutine[Any, Any, Prepared]]) -> None:
    """Connect one loop, which has started this process, to its cluster. `prepare` gets the loop's script and its arguments."""
    script = os.getppid()
    for sign in (signal.SIGINT, *FOR_SCRIPT):  # they are meant for the loop, which ends this process
        signal.signal(sign, signal.SIG_IGN)
    preparing = asyncio.create_task(prepare("".join(sys.argv[2:]), *json.loads(sys.argv[1])))
    while not (await asyncio.wait([preparing], timeout=ORPHAN_SECONDS))[0]:
        if os.getppid() != script:
            return
    try:
        request, make_session = preparing.result()
    except (ConfigError, Fatal) as error:
        code = error.code if isinstance(error, Fatal) else ExitCode.CONFIG
        print(json.dumps({"error": str(error), "code": code}))  # noqa: T201
        return
    listener = ScriptListener()
    if request.checkpoint is not None:  # a scheduler signals this process too, but the loop needs it for its checkpoint
        listener.loop(0).add_done_callback(lambda _: signal.signal(signal.SIGTERM, signal.SIG_IGN))
    print(json.dumps({"listener": listener.variable, "request": request._asdict()}), flush=True)  # noqa: T201
    sys.stdout = sys.stderr  # the script closes the pipe after that line, but a plug-in may print
    session = make_session()
    serving = asyncio.create_task(session.connect(0, listener))
    while os.getppid() == script and not serving.done():
        await asyncio.wait([serving], timeout=ORPHAN_SECONDS)
    if not serving.done():  # a restarted script needs the port
        _hang_up(listener.loop(0))
        if not session.joined:
            serving.cancel()
    with suppress(asyncio.CancelledError):
        await serving
    listener.close()


def _hang_up(loop: asyncio.Future[Connection]) -> None:
    """End the connection to a dead script. Processes that it has forked may still keep it open."""
    if loop.done():
        with suppress(OSError), socket.socket(fileno=os.dup(loop.result().fileno())) as own:
            own.shutdown(socket.SHUT_RD)


if __name__ == "__main__":
    run_loop(serve(prepare_site))
