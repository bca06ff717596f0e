"""Sends the model of a peer to the launcher of `grapevine up`, in pieces. observer.py is the other side."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Any, Final

from torch import Tensor

from grapevine.gossip.core.algorithm import is_finite
from grapevine.tasks.launch.channel import Channel
from grapevine.tasks.peer import TaskPeer

log = logging.getLogger("grapevine.cluster")

#: The methods of the requests that this service answers.
METHODS: Final = ("hold", "hold_final", "read")


class ModelService:
    """Holds one host copy of the model, so that all pieces are from the same round although the training continues.

    "hold" copies the peer's model, and "hold_final" selects the model on which the peers have agreed. Both return the round, whether
    the model is finite, and its weight in a mean, or None if they fail. "read" returns the elements from `start` to `stop`.

    Attributes:
        has_ended: Whether the peer has left the run, so that its model no longer changes.
    """

    def __init__(self, peer: TaskPeer, channel: Channel) -> None:
        self.has_ended = False
        self._peer, self._channel = peer, channel
        self._held: Tensor | None = None
        self._holding: asyncio.Task[None] | None = None

    def start(self, request: Mapping[str, Any]) -> None:
        """Answer a request, in the background if it may have to wait for the model."""
        if request["method"] == "read":
            piece = None if self._held is None else self._held[request["start"] : request["stop"]]
            self._channel.send("reply", {"number": request["number"]}, piece)
        else:
            self.drop()
            self._holding = asyncio.create_task(self._hold(request), name="model for the launcher")

    def drop(self) -> None:
        """Free the copy."""
        if self._holding is not None:
            self._holding.cancel()
        self._held = self._holding = None

    async def _hold(self, request: Mapping[str, Any]) -> None:
        master, result = self._peer.runner.master, None
        try:
            if request["method"] == "hold_final":
                round, self._held = master.rounds, self._peer.final_model()[0]
            elif self.has_ended:
                round, self._held = master.rounds, await asyncio.to_thread(master.params.cpu)
            else:
                round, self._held = await self._peer.snapshot()
            weight = self._peer.parts.algorithm.state.weight_in_mean
            result = round, await asyncio.to_thread(is_finite, self._held), weight
        except (RuntimeError, MemoryError) as error:  # there is no memory for the copy, or the peer is just leaving
            log.info("peer %d can't send its model to the launcher: %s", self._peer.peer, error)
        self._channel.send("reply", {"number": request["number"], "result": result})
