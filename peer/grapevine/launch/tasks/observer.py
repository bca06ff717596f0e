"""Measure the training loss of a running cluster: fetch the models of all peers over gRPC, and evaluate their mean."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import is_finite
from grapevine.launch.tasks.child import FINAL_MODEL
from grapevine.launch.tasks.results import loss_of
from grapevine.monitoring.report.observation import Observation, consensus_distance, model_of
from grapevine.monitoring.terminal.table import findings_in
from grapevine.system.event_loop import Background, IsCancelled
from grapevine.training.evaluate import Evaluates
from grapevine.transport.client import PeerClient, PeerUnreachable
from grapevine.wire.gossip_pb2 import StatusReply

#: How many seconds a peer has to send its model.
FETCH_SECONDS = 10.0


@dataclass(slots=True)
class Observer:
    """Fetches the models of all peers of a cluster, and evaluates their mean.

    Attributes:
        clients: The connections to all peers, in the order of their ids.
        models: [n, d] The newest complete model of each peer, in the same order; the row of a peer that never answered has no meaning.
        ready_at: The (monotonic) time at which training began.
        answered: The healthy peers that sent their model in the last `fetch`. Only these are averaged.
        statuses: The newest status of each peer.
        shares_batches: Whether training is synchronous. Then only the peer with the most steps is in `answered`, because others may lag.
        final: The model [d] on which the peers have agreed at their limit.
    """

    clients: Sequence[PeerClient]
    models: Tensor
    ready_at: float
    parameter_server: int | None = None
    shares_batches: bool = False
    final: Tensor | None = None
    answered: list[int] = field(default_factory=list)
    _reached: list[int] = field(default_factory=list)
    curve: list[Observation] = field(default_factory=list)
    statuses: list[StatusReply | None] = field(default_factory=list)
    #: For each peer, how many of its last status requests in a row got no answer.
    unanswered: Counter[int] = field(default_factory=Counter)
    _incoming: Tensor = field(init=False)

    def __post_init__(self) -> None:
        self._incoming = torch.empty_like(self.models)

    async def fetch(self, timeout: float = FETCH_SECONDS) -> tuple[float, float]:
        """Fetch the models of all peers that answer. Raise PeerUnreachable if no peer answers.

        Return how many seconds after the beginning of the training the models were fetched, and the mean round of the peers. If there is a
        parameter server, the second value is the round of the parameter server."""
        fetched_at = [0.0] * len(self.clients)
        has_status = any(status is not None for status in self.statuses)

        async def fetch(i: int) -> int:
            if has_status and self.statuses[i] is None:
                # Request no model until the peer answers a status request again. If none has answered, this host may only be busy.
                raise PeerUnreachable(f"peer {i} does not answer")
            round = await self.clients[i].snapshot(self._incoming[i], timeout=timeout)
            # Copied only when it is complete, so `models` never has a part of a model.
            self.models[i].copy_(self._incoming[i])
            fetched_at[i] = time.monotonic()
            return round

        answers = await asyncio.gather(*map(fetch, range(len(self.clients))), return_exceptions=True)
        rounds = {i: answer for i, answer in enumerate(answers) if isinstance(answer, int)}
        failures = [answer for answer in answers if isinstance(answer, BaseException)]
        unexpected = [failure for failure in failures if not isinstance(failure, PeerUnreachable)]
        if unexpected or not rounds:
            raise (unexpected or failures)[0]
        faulty = {each.peer for each in findings_in(self.statuses) if each.verdict in ("quarantined", "evicted")}
        damaged = {i for i in rounds if not is_finite(self.models[i])}
        behind = {i for i, status in enumerate(self.statuses) if status is not None and status.is_behind}
        for excluded in (damaged, faulty, behind):  # as in daemon/task_end.py
            rounds = {i: rounds[i] for i in rounds if i not in excluded or i == self.parameter_server} or rounds
        self._reached = list(rounds)
        if self.shares_batches:
            newest = max(rounds, key=lambda i: (rounds[i], -i))
            rounds = {newest: rounds[newest]}
        self.answered = list(rounds)
        server = self.parameter_server
        mean_round = sum(rounds.values()) / len(rounds) if server not in rounds else rounds[server]
        return max(fetched_at) - self.ready_at, mean_round

    async def fetch_final(self, peers: Iterable[int]) -> None:
        """Fetch the final model from the first of these peers that answers."""
        for peer in peers:
            with suppress(PeerUnreachable):
                data = await self.clients[peer].ask_script(FINAL_MODEL, self.models[0].nbytes, FETCH_SECONDS)
                self.final = torch.frombuffer(data, dtype=torch.float32)
                return

    async def observe(self, evaluator: Evaluates, background: Background) -> Observation:
        """Fetch all models, evaluate their mean on the background thread, and add the result to the curve.

        Raise PeerUnreachable if no peer answers, and Fatal if the code of the task fails."""
        seconds, mean_round = await self.fetch()
        models, answered = self.models, self.answered

        def evaluate(cancelled: IsCancelled) -> tuple[float, float]:
            rows = models[answered]
            mean = model_of(rows, answered, self.parameter_server)
            return loss_of(evaluator, mean if self.final is None else self.final, cancelled), consensus_distance(
                rows, mean
            )

        loss, distance = await background.run(evaluate)
        samples = sum(status.samples for status in self.statuses if status is not None)
        seen = Observation(seconds, mean_round, loss, distance, samples)
        self.curve.append(seen)
        return seen

    def final_models(self) -> dict[int, Tensor]:
        """Return the model [d] of each peer that answered the last fetch. With sharded batches, all get the latest one."""
        if self.shares_batches and self.answered:
            return dict.fromkeys(self._reached, self.models[self.answered[0]])
        return {peer: self.models[peer] for peer in self.answered}

    def mean(self) -> Tensor | None:
        """Return the model of the run, a vector [d], as of the last fetch: the model of the parameter server if there is one, otherwise
        the mean of the peers' models. Return None before the first fetch, and `final` once it is known."""
        if self.final is not None or not self.answered:
            return self.final
        return model_of(self.models[self.answered], self.answered, self.parameter_server)

    async def refresh_statuses(self) -> None:
        """Fetch the status of each peer. The status of a peer that does not answer is None."""

        async def request(client: PeerClient) -> StatusReply | None:
            try:
                return await client.status(timeout=2.0)
            except PeerUnreachable:
                return None

        self.statuses = list(await asyncio.gather(*(request(client) for client in self.clients)))
        for peer, status in enumerate(self.statuses):
            self.unanswered[peer] = 0 if status is not None else self.unanswered[peer] + 1
