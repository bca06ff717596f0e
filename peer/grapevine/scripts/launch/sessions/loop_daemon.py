"""The daemon for this host's training loops. It connects each loop to the cluster as a separate peer.

`grapevine run` runs the daemon in the launcher process. `grapevine.join` starts this module as a subprocess and passes its arguments. They
are validated here, because in the user's process a file such as `decimal.py` could shadow a module that validation imports. The subprocess
prints one line of JSON: either an error, or the address for the loop and the `ClusterRequest`.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from grapevine.options.request import ClusterRequest
from grapevine.options.scripts import read_options
from grapevine.scripts.checkpoints.script_checkpoints import check_writable
from grapevine.scripts.launch.sessions.listener import ScriptListener
from grapevine.scripts.launch.sessions.session import Session
from grapevine.scripts.system.passed_signals import FOR_SCRIPT
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError


def make_session(request: ClusterRequest, stopped: asyncio.Event | None = None) -> Session:
    """Import and build the session of the selected engine."""
    if not request.is_gossip:
        from grapevine.scripts.launch.sessions.sharing_session import SharingSession

        return SharingSession(request, stopped)
    from grapevine.scripts.launch.sessions.gossip_session import GossipSession

    return GossipSession(request, stopped)


def request_of_join(addresses: list[str], file: str | None, typed: Mapping[str, Any]) -> ClusterRequest:
    """Return the request for these arguments of `grapevine.join`. Raises ConfigError."""
    for each in [*addresses, *filter(None, [typed.get("listen"), typed.get("announce")])]:
        host, _, port = str(each).rpartition(":")
        if not host or not port.isdecimal() or int(port) >= 1 << 16:
            raise ConfigError(f"{each!r} is not an address; write HOST:PORT")
    request = read_options(typed, None if file is None else Path(file)).request(addresses)
    if request.torchrun:
        raise ConfigError("--torchrun: only `grapevine run` can set the variables of a script; leave it out")
    if request.checkpoint is not None:
        if not request.is_gossip:
            raise ConfigError("--checkpoint: with shared-batch, only `grapevine run` can save and continue a script")
        check_writable(Path(request.checkpoint))
    return request


async def main() -> None:
    """Connect one loop, which has started this process, to its cluster."""
    for sign in (signal.SIGINT, *FOR_SCRIPT):  # they are meant for the loop, which ends this process
        signal.signal(sign, signal.SIG_IGN)
    try:
        request = request_of_join(*json.loads(sys.argv[1]))._replace(script="".join(sys.argv[2:]))
    except ConfigError as error:
        print(json.dumps({"error": str(error)}))  # noqa: T201
        return
    listener = ScriptListener()
    if request.checkpoint is not None:  # a scheduler signals this process too, but the loop needs it for its checkpoint
        listener.loop(0).add_done_callback(lambda _: signal.signal(signal.SIGTERM, signal.SIG_IGN))
    print(json.dumps({"listener": listener.variable, "request": request._asdict()}), flush=True)  # noqa: T201
    sys.stdout = sys.stderr  # the script closes the pipe after that line, but a plug-in may print
    await make_session(request).connect(0, listener)
    listener.close()


if __name__ == "__main__":
    run_loop(main())
