"""The daemon for this host's scripts. `grapevine run` has it in the launcher process, and `grapevine.join` starts this module."""

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import grapevine.scripts.system.torch_internals  # noqa: F401  # if a name is missing, this process prints the error for all scripts
from grapevine.options.request import ClusterRequest
from grapevine.scripts.checkpoints.gossip_commands import Command, record_command
from grapevine.sites.channel.gossip import PhaseModel
from grapevine.sites.daemon.session import Session
from grapevine.sites.daemon.site_daemon import Prepared, request_of_join, serve
from grapevine.system.event_loop import run_loop


def make_session(request: ClusterRequest, stopped: asyncio.Event | None = None) -> Session:
    """Import and build the session of the selected engine."""
    if not request.is_gossip:
        from grapevine.scripts.launch.sessions.sharing_session import SharingSession

        return SharingSession(request, stopped)
    from grapevine.sites.daemon.gossip_session import GossipSession

    return GossipSession(request, stopped, partial(_record_command, request))


def _record_command(request: ClusterRequest, model: PhaseModel) -> None:
    if request.checkpoint is not None and model.sources is not None:
        command = Command(request.words, dict(model.sources))
        with suppress(OSError):  # the checkpoints report a full disk
            record_command(Path(request.checkpoint), command, is_only=request.seed is not None)


async def _prepare(script: str, *arguments: Any) -> Prepared:
    request = request_of_join(*arguments)._replace(script=script)
    if request.checkpoint is not None:
        from grapevine.checkpoints.resumed import with_saved_batches  # it imports torch

        request = with_saved_batches(request)
    return request, partial(make_session, request)


if __name__ == "__main__":
    run_loop(serve(_prepare))
