"""Runs an algorithm in tests: the rounds of all peers in one thread, without a network and without waiting.

An algorithm is a generator. It yields requests, for example to compute gradients or to exchange vectors, and `LockstepHost` answers them.
The tests provide the gradients, and can drop exchanges between two peers. The host also checks that an algorithm does not change a vector
while it is sent, and that each vector that one peer expects is sent by the other one.
"""

import random
from collections.abc import Callable, Iterable, Mapping, Sequence

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import Algorithm, Delivery, PeerState, RoundGenerator, Update
from grapevine.gossip.core.effects import (
    Accumulate,
    Accumulated,
    Answer,
    Both,
    Effect,
    Exchange,
    Gather,
    GetView,
    Inbox,
    Reply,
    View,
)
from grapevine.gossip.core.round import advance
from grapevine.options.methods import METHODS, DPSGDOptions, Options, OuterStep
from grapevine.wire.compression import wire_format
from grapevine.wire.wire_dtype import WireDtype
from grapevine_topology import Schedule

#: The options of D-PSGD with the order of its paper.
MIX_FIRST = DPSGDOptions(mixing_order="mix-first")
#: Returns the gradients of a test: (round, peer, parameters [d]) -> (sum of the gradients [d], number of samples).
Gradients = Callable[[int, int, Tensor], tuple[Tensor, int]]
#: Returns whether the exchange between two peers is dropped: (round, i, j) -> bool.
IsLost = Callable[[int, int, int], bool]
#: Returns the mean training loss of a peer: (round, peer, parameters [d]) -> loss.
TrainingLoss = Callable[[int, int, Tensor], float]


def deliver(effect: Exchange, vectors: Mapping[int, Tensor], lost: Mapping[int, str]) -> Inbox:
    """Return the answer to an exchange whose vectors have arrived. Before that, copy them into the buffers of the exchange."""
    received = {j: effect.buffers[j].copy_(vector) if j in effect.buffers else vector for j, vector in vectors.items()}
    return Inbox(received, lost)


def changing_losses(round: int, i: int, x: Tensor) -> float:
    """Return a training loss for peer i. In each round, a different peer has the lowest loss, to test algorithms that follow the best
    peer."""
    return 1.0 + (5 * i + 3 * round) % 7


class PlainSGD:
    """Plain gradient descent: x <- x - lr * g.

    clock: for each step, the number of samples on which the cluster has trained so far (the sample clock)."""

    def __init__(self, params: Tensor, lr: float) -> None:
        self._params = params
        self._lr = lr
        self.clock: list[int] = []

    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0, weight: float = 1.0) -> None:
        self.clock.append(samples_clock)
        self._params.add_(gradient, alpha=-self._lr * scale * weight)

    def learning_rate(self, samples_clock: int) -> float:
        return self._lr


def plain_options(algorithm: type[Algorithm]) -> Options:
    """Return the default options of the algorithm, but with outer learning rate 1 and without outer momentum.

    So after several local steps, the model changes exactly by the mean change of all peers."""
    kind = METHODS[algorithm.name]
    return kind.model_validate({"outer_lr": 1.0, "outer_momentum": 0.0} if issubclass(kind, OuterStep) else {})


class LockstepHost:
    """Runs one algorithm on all peers of a test.

    params: the models of all peers at the start [n, d].
    lost: returns which exchanges are dropped at both ends.
    lost_at_one_end: lost_at_one_end(round, i, j) returns whether peer i drops the exchange, although it counts at peer j.
    shuffle: the seed for a random order in which peers continue and vectors arrive. None: always in the order of the peer ids.
    with_displacements: as with --local-steps, the peers make the steps themselves. The algorithm gets the change of the model
    (displacement) instead of a gradient. Some algorithms always require this.
    wire: the name of the format in which vectors are sent. None: the default format of the algorithm.
    options: the algorithm's own options. None: the result of `plain_options`."""

    def __init__(
        self,
        algorithm: type[Algorithm],
        schedule: Schedule,
        params: Tensor,
        *,
        lr: float = 0.1,
        batch_size: int = 4,
        weighting: str = "peers",
        lost: IsLost = lambda k, i, j: False,
        lost_at_one_end: IsLost = lambda k, i, j: False,
        shuffle: int | None = None,
        with_displacements: bool = False,
        wire: str | None = None,
        consensus_step: float | None = None,
        options: Options | None = None,
        losses: TrainingLoss = changing_losses,
        num_params: int | None = None,
    ) -> None:
        name = WireDtype.parse(wire or algorithm.wire_dtypes[0])
        self.schedule = schedule
        self.peers = [
            algorithm(
                PeerState(
                    i,
                    len(params),
                    row := params[i].clone(),
                    PlainSGD(row, lr),
                    batch_size=batch_size,
                    weighting=weighting,
                    wire=wire_format(name),
                    consensus_step=name.fraction if consensus_step is None else consensus_step,
                    local_steps=2 if with_displacements else 1,
                    options=options or plain_options(algorithm),
                    num_params=num_params,
                )
            )
            for i in range(len(params))
        ]
        self._lr = lr
        self._uses_displacements = with_displacements or algorithm.steps_locally
        self._lost = lost
        self._lost_at_one_end = lost_at_one_end
        self._losses = losses
        self._shuffle = random.Random(shuffle) if shuffle is not None else None

    @property
    def params(self) -> Tensor:
        """The models of all peers [n, d]."""
        return torch.stack([peer.state.params for peer in self.peers])

    def run_round(self, round: int, gradients: Gradients) -> list[Update]:
        """Run one round on all peers. Return the result of each peer. Raise RoundBroken if a sum over all peers fails."""
        generators = [peer.round(self.schedule.plan(round, i)) for i, peer in enumerate(self.peers)]
        current_round = _OpenRound(round, generators)
        for i in self._order(range(len(generators))):
            current_round.advance(i, None)
        while not all(isinstance(step, Update) for step in current_round.steps):
            answers = {i: self._answer(current_round, i, gradients) for i in self._order(range(len(generators)))}
            ready = [(i, answer) for i, answer in answers.items() if answer is not None]
            assert ready, f"deadlock: {current_round.steps}"
            for i, _ in ready:
                current_round.check_unchanged(i)
            for i, answer in ready:
                current_round.advance(i, answer)
        return [step for step in current_round.steps if isinstance(step, Update)]

    def _order(self, peers: Iterable[int]) -> list[int]:
        order = list(peers)
        if self._shuffle:
            self._shuffle.shuffle(order)
        return order

    def _answer(self, current_round: _OpenRound, i: int, gradients: Gradients) -> Answer | None:
        """Return the answer to the last request of peer i. Return None if the peer must still wait, for example for a neighbour's
        vector."""
        step = current_round.steps[i]
        if isinstance(step, Update):
            return None
        if isinstance(step, Accumulate):
            return self._accumulate(current_round.round, i, step, gradients)
        if isinstance(step, Reply):
            return Inbox({})
        if isinstance(step, GetView):
            if step.failed is not None:
                raise step.failed
            return View(0, tuple(range(len(self.peers))))
        assert isinstance(step, Exchange | Gather | Both), "only algorithms without common rounds use these effects"
        exchange = step.exchange if isinstance(step, Both) else step
        assert isinstance(exchange, Exchange | Gather), "this host carries no exchanges"
        inbox = (
            self._gather_answer(current_round, i, exchange)
            if isinstance(exchange, Gather)
            else self._exchange_answer(current_round, i, exchange)
        )
        if inbox is None or not isinstance(step, Both):
            return inbox
        return self._accumulate(current_round.round, i, step.accumulate, gradients), inbox

    def _accumulate(self, round: int, i: int, effect: Accumulate, gradients: Gradients) -> Accumulated:
        if not effect.computes:
            return Accumulated(torch.zeros(0), 0, 0, 0.0, (), "quota")
        grad_sum, samples = gradients(round, i, self.peers[i].state.params)
        loss = samples * self._losses(round, i, self.peers[i].state.params)
        chunks = min(samples, self.peers[i].state.batch_size, 8)
        if not self._uses_displacements:
            return Accumulated(grad_sum.clone(), samples, chunks, loss, (0,) * chunks, "quota")
        state = self.peers[i].state
        divisor = state.batch_size if state.weighting == "samples" else max(samples, 1)
        displacement = grad_sum * (-self._lr / divisor)
        return Accumulated(torch.zeros(0), samples, chunks, loss, (0,) * chunks, "quota", displacement)

    def _is_lost(self, round: int, i: int, j: int) -> bool:
        return self._lost(round, min(i, j), max(i, j)) or self._lost_at_one_end(round, i, j)

    def _drop_reason(self, i: int, j: int) -> str:
        """Return the reason that peer i reports when its exchange with peer j is dropped.

        Usually, both peers give up at their own deadlines. If only peer i would wait until the end of the round, peer j gives up first and
        sends a message to peer i. So for peer i, the reason is "declined"."""
        patient = self.peers[i].waits_whole_round_for(j) and not self.peers[j].waits_whole_round_for(i)
        return "declined" if patient else "deadline"

    def _exchange_answer(self, current_round: _OpenRound, i: int, exchange: Exchange) -> Inbox | None:
        needs_both_ends = self.peers[i].delivery is Delivery.EDGE_ATOMIC
        assert exchange.atomic is needs_both_ends, "`Exchange.atomic` must agree with `Algorithm.delivery`"
        lost = {j: self._drop_reason(i, j) for j in exchange.receive if self._is_lost(current_round.round, i, j)}
        senders = self._order(j for j in exchange.receive if j not in lost)
        if not all((j, i, exchange.phase) in current_round.sent_vectors for j in senders):
            return None
        vectors: dict[int, Tensor] = {}
        for j in senders:
            vectors[j] = current_round.sent_vectors[j, i, exchange.phase].clone()
            assert vectors[j].numel() == exchange.receive[j]
            assert vectors[j].dtype == exchange.dtype
        return deliver(exchange, vectors, lost)

    def _gather_answer(self, current_round: _OpenRound, i: int, effect: Gather) -> Inbox | None:
        lost = {j: "deadline" for j in effect.receive if self._is_lost(current_round.round, i, j)}
        arrived = [j for j, to, _ in current_round.sent_vectors if to == i and j in effect.receive and j not in lost]
        if len(arrived) + len(lost) < len(effect.receive) and (effect.enough is None or len(arrived) < effect.enough):
            return None
        vectors = {j: current_round.sent_vectors[j, i, 0].clone() for j in arrived}
        assert all(vectors[j].numel() == effect.receive[j] for j in arrived)
        return Inbox(vectors, lost)


class _OpenRound:
    """The state of all peers during one round.

    steps: for each peer, the last request of its algorithm, or the result of the round if the peer has finished it.
    sent_vectors: sent_vectors[i, j, phase] is the vector that peer i has sent to peer j, in the order of sending."""

    def __init__(self, round: int, generators: Sequence[RoundGenerator]) -> None:
        self.round = round
        self.steps: list[Effect | Update] = [Update(Accumulated(torch.zeros(0), 0, 0, 0.0, (), ""))] * len(generators)
        self.sent_vectors: dict[tuple[int, int, int], Tensor] = {}
        self._generators = generators

    def advance(self, i: int, answer: Answer | None) -> None:
        self.steps[i] = advance(self._generators[i], answer)
        phase, sent = self._sent(i)
        for j, vector in sent.items():
            assert (i, j, phase) not in self.sent_vectors
            self.sent_vectors[i, j, phase] = vector.clone()

    def check_unchanged(self, i: int) -> None:
        phase, sent = self._sent(i)
        for j, vector in sent.items():
            sent_vector = self.sent_vectors[i, j, phase]
            assert torch.equal(bits(vector), bits(sent_vector)), (
                "the algorithm changed a payload before the end of the exchange"
            )

    def _sent(self, i: int) -> tuple[int, Mapping[int, Tensor]]:
        step = self.steps[i]
        exchange = step.exchange if isinstance(step, Both) else step
        if isinstance(exchange, Exchange):
            return exchange.phase, exchange.send
        return 0, exchange.send if isinstance(exchange, Reply) else {}


def bits(vector: Tensor) -> Tensor:
    """Return the bytes of a vector, to compare two vectors that may contain NaN. As a number, NaN never equals NaN."""
    return vector.contiguous().view(torch.uint8)
