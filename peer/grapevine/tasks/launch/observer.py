"""Measure the training loss of a running cluster: average the models of all peers piece by piece, and evaluate their mean.

Each peer holds a copy of its model meanwhile (model_service.py). The launcher holds only the mean, for any number of peers.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from grapevine.assembly.parts import parameter_server_of
from grapevine.monitoring.report.observation import Observation, RemoteModel, model_of, root_mean_square
from grapevine.monitoring.terminal.table import findings_in
from grapevine.system.event_loop import Background
from grapevine.tasks.launch.last_model import LastModel
from grapevine.tasks.launch.launcher import SILENT_SECONDS, Launcher
from grapevine.tasks.launch.results import loss_of
from grapevine.training.evaluate import Evaluates
from grapevine.transport.client import PeerClient, PeerUnreachable
from grapevine.wire.gossip_pb2 import StatusReply

#: The pieces that the launcher requests at the same time have 1/PARTS of the model's elements together, within these bounds.
PARTS, ELEMENTS, MAX_ELEMENTS = 256, 1 << 18, 1 << 22


class Observer:
    """Fetches the models of all peers of a cluster, and evaluates their mean. It waits for a peer as long as that is alive and not hung.

    Args:
        clients: The connections to all peers, in the order of their ids.
        size: The number of elements in the model, d.
        ready_at: The (monotonic) time at which training began.

    Attributes:
        answered: The healthy peers that sent their model in the last `fetch`. Only these are averaged.
        statuses: The newest status of each peer.
        shares_batches: Whether training is synchronous. Then only the peer with the most steps is in `answered`, because others may lag.
        is_final: Whether `mean` is the model on which the peers have agreed at their limit.
    """

    def __init__(self, launcher: Launcher, clients: Sequence[PeerClient], size: int, ready_at: float) -> None:
        self.clients, self.shares_batches = clients, launcher.config.method.shares_batches
        self.answered: list[int] = []
        self.curve: list[Observation] = []
        self.statuses: list[StatusReply | None] = []
        self.is_final = False
        self._launcher, self._ready_at, self._server = launcher, ready_at, parameter_server_of(launcher.config)
        self._model = LastModel(size)
        self._distances: dict[int, float] = {}

    async def fetch(self, peers: Collection[int]) -> tuple[float, float] | None:
        """Average the models of those of these peers that answer. If none does, return None and keep the last mean.

        Return how many seconds after the beginning of the training the models were copied, and the mean round of the peers. If there is a
        parameter server, the second value is the round of the parameter server."""
        with self._holding(peers):
            replies = await asyncio.gather(*(self._hold(peer, "hold") for peer in peers))
            seconds = time.monotonic() - self._ready_at
            held = {peer: reply for peer, reply in zip(peers, replies, strict=True) if reply is not None}
            while held:
                rounds = {peer: held[peer][0] for peer in self._healthy(held)}
                chosen = [max(rounds, key=lambda j: (rounds[j], -j))] if self.shares_batches else list(rounds)
                distances = await self._average({peer: held[peer][2] for peer in chosen})
                if lost := set(chosen) - distances.keys():
                    held = {peer: held[peer] for peer in held if peer not in lost}
                    continue
                self.answered, self._distances, self.is_final = chosen, dict.fromkeys(rounds, 0.0) | distances, False
                counted = [self._server] if self._server in chosen else chosen
                return seconds, sum(rounds[peer] for peer in counted) / len(counted)
        return None

    async def fetch_final(self, peers: Iterable[int]) -> None:
        """Replace the mean by the final model, from the first of these peers that answers."""
        for peer in peers:
            with self._holding([peer]):
                if await self._hold(peer, "hold_final") and await self._average({peer: 1.0}):
                    self.is_final = True
                    return

    async def observe(
        self, evaluator: Evaluates, background: Background, holders: Iterable[int] = ()
    ) -> Observation | None:
        """Fetch the models of all running peers, evaluate their mean on the background thread, and add the result to the curve.

        Return None if no peer answers. Raise Fatal if the code of the task fails.

        Args:
            holders: The peers that have the final model, which is then evaluated instead.
        """
        fetched = await self.fetch(self._launcher.running())
        await self.fetch_final(holders)
        if fetched is None or (mean := self.mean()) is None:
            return None
        loss = await background.run(lambda cancelled: loss_of(evaluator, mean, cancelled))
        samples = sum(status.samples for status in self.statuses if status is not None)
        seen = Observation(*fetched, loss, root_mean_square(self._distances.values()), samples)
        self.curve.append(seen)
        return seen

    def final_models(self) -> dict[int, RemoteModel]:
        """Describe the model of each peer that answered the last fetch. With sharded batches, all get the latest one."""
        return {
            peer: RemoteModel(None if self.shares_batches else peer, distance)
            for peer, distance in self._distances.items()
        }

    def mean(self) -> Tensor | None:
        """Return the model [d] of the run as of the last fetch, or None before it. The next fetch overwrites this vector.

        It is the final model once that is known, else the model of the parameter server if there is one, else the mean of all models."""
        return self._model.get()

    async def refresh_statuses(self) -> None:
        """Fetch the status of each peer. The status of a peer that does not answer is None."""

        async def request(client: PeerClient) -> StatusReply | None:
            try:
                return await client.status(timeout=2.0)
            except PeerUnreachable:
                return None

        self.statuses = list(await asyncio.gather(*(request(client) for client in self.clients)))

    def _healthy(self, held: dict[int, tuple[int, bool, float]]) -> list[int]:
        """Return the peers whose models count, as in tasks/task_end.py."""
        faulty = {each.peer for each in findings_in(self.statuses) if each.verdict in ("quarantined", "evicted")}
        damaged = {peer for peer, (_, is_finite, _) in held.items() if not is_finite}
        behind = {peer for peer, status in enumerate(self.statuses) if status is not None and status.is_behind}
        peers = list(held)
        for excluded in (damaged, faulty, behind):
            peers = [peer for peer in peers if peer not in excluded or peer == self._server] or peers
        return peers

    @contextmanager
    def _holding(self, peers: Iterable[int]) -> Iterator[None]:
        try:
            yield
        finally:
            for peer in peers:
                self._launcher.children[peer].send("drop")

    async def _hold(self, peer: int, method: str) -> tuple[int, bool, float] | None:
        """Let a peer copy its model. Return its round, whether the model is finite, and its weight, or None."""
        child, until = self._launcher.children[peer], time.monotonic() + SILENT_SECONDS
        reply = await self._launcher.ask(
            child, {"method": method}, lambda: child.is_silent or (child.is_hung and time.monotonic() > until)
        )
        return None if reply is None else reply["result"]

    async def _read(self, peer: int, start: int, stop: int) -> Tensor | None:
        child = self._launcher.children[peer]
        request = {"method": "read", "start": start, "stop": stop}
        reply = await self._launcher.ask(child, request, lambda: child.is_silent)
        return reply["data"].view(torch.float32) if reply is not None and "data" in reply else None

    async def _average(self, peers: Mapping[int, float]) -> dict[int, float]:
        """Replace the mean by that of the models which these peers hold, and return the distance of each model from it.

        `peers` has their weights. If a peer is lost, the mean is unchanged, and the result lacks that peer."""
        together = min(max(self._model.size // PARTS, ELEMENTS), MAX_ELEMENTS)
        squares, width = dict.fromkeys(peers, 0.0), max(together // len(peers), 1)
        with self._model.replacing():
            for start in range(0, self._model.size, width):
                replies = await asyncio.gather(*(self._read(peer, start, start + width) for peer in peers))
                pieces = {peer: piece for peer, piece in zip(peers, replies, strict=True) if piece is not None}
                if len(pieces) < len(peers):
                    return dict.fromkeys(pieces, math.nan)
                self._model.append(mean := model_of(torch.stack([*pieces.values()]), peers, self._server))
                for peer, piece in pieces.items():
                    squares[peer] += float(torch.dot(piece.sub_(mean), piece))
        return {peer: math.sqrt(total) for peer, total in squares.items()}
