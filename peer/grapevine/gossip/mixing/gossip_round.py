"""The parts of a round of the gossip algorithms: an optimizer step of the peer, and the mixing with its neighbours, in either order.

Start reading at `gossip_round`, the round of D-PSGD. It is a generator, and gossip/interpreter.py executes the effects that it yields.
`Accumulate` computes a gradient until the round closes. `Exchange` swaps vectors with the neighbours, and `Mix` does so without waiting for
slow links. `Both` overlaps the computation with either. With `--weighting samples`, the gradient sum is divided by the full batch size, so
a straggler takes a smaller step. With `--mix-gradients`, a second exchange averages the gradients before the step (gradient_mixing.py).

The mixing depends on `--wire-dtype`. W are the weights of the round, and Q(x) is the vector x after encoding and decoding:

    fp32         x_i <- W_ii x_i + sum_j W_ij x_j
    bf16, fp16   x_i <- x_i + sum_j W_ij (Q(x_j) - Q(x_i)). One end of an edge adds what the other subtracts, so the mean is kept.
    int8, top-k  only the changes of a vector are sent, as in CHOCO-SGD (replicas.py)

Without a barrier, an exchange may complete in a later round (gossip/exchange/carrying.py). It then adds W_ij (x_j - x_i) of the models that
were sent."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from types import MappingProxyType
from typing import Any, ClassVar

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import (
    Algorithm,
    PeerState,
    RoundGenerator,
    Update,
    apply_own,
    check_symmetric,
    lazy_buffers,
    mix_,
    mixing_weights,
)
from grapevine.gossip.core.effects import (
    Accumulate,
    Accumulated,
    Both,
    Effects,
    Exchange,
    Gather,
    Inbox,
    Mix,
    MixResult,
)
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.mixing.clipping import Clipping
from grapevine.gossip.mixing.gradient_mixing import GradientMixing
from grapevine.gossip.mixing.replicas import STAMP_BYTES, ReplicaMixing
from grapevine.options.methods import RobustMixing
from grapevine.wire.compression import PIECE, WireFormat, pieces
from grapevine_topology import RoundPlan
from grapevine_topology.schedule import make_plan


class PlainMixing:
    """Mixing with the format fp32. The peers send their models without encoding."""

    def __init__(self, state: PeerState, outliers: Outliers) -> None:
        self._x = state.params
        self._outliers = outliers

    def exchange(self, plan: RoundPlan) -> Exchange:
        """Return the exchange of the models with the neighbours of this round."""
        return Exchange.swap(plan.neighbors, self._x)

    def mix_(
        self, plan: RoundPlan, inbox: Inbox, done: Accumulated, late: Mapping[int, Tensor] = MappingProxyType({})
    ) -> Update:
        """Average this peer's model with the received ones, in place, and return an `Update` that reports the work `done`.

        Args:
            late: For each exchange of an earlier round, the vector that this peer has sent.
        """
        x, accepted, lost = self._x, {}, dict(inbox.lost)
        for j, theirs in sorted(inbox.vectors.items()):
            if (why := self._outliers.refusal(j, late.get(j, x), theirs)) is None:
                accepted[j] = theirs
            else:
                lost[j] = why
        on_time = {j: theirs for j, theirs in accepted.items() if j not in late}
        mix_(x, *mixing_weights(plan, on_time), on_time)
        for j, weight in zip(plan.neighbors, plan.weights, strict=True):
            if j in late and j in accepted:
                for start, stop in pieces(x.numel()):
                    x[start:stop].add_(accepted[j][start:stop] - late[j][start:stop], alpha=weight)
        return Update(done, lost, len(accepted), self._outliers.distance())


class RoundedMixing:
    """Mixing with bf16 and fp16. This peer decodes its own payload too, so that both ends of an edge use the same rounded values."""

    def __init__(self, state: PeerState, outliers: Outliers) -> None:
        self._x = state.params
        self._wire = state.wire
        self._outliers = outliers
        self._payload = state.wire.new_payload(state.params.numel())
        self._scratch = torch.empty(2, min(PIECE, state.params.numel()))

    def exchange(self, plan: RoundPlan) -> Exchange:
        return Exchange.swap(plan.neighbors, self._wire.encode(self._x, self._payload))

    def mix_(
        self, plan: RoundPlan, inbox: Inbox, done: Accumulated, late: Mapping[int, Tensor] = MappingProxyType({})
    ) -> Update:
        lost, accepted = dict(inbox.lost), []
        for j in sorted(inbox.vectors):
            why = self._outliers.refusal_of_pieces(j, self._decoded(late.get(j, self._payload), inbox.vectors[j]))
            if why is None:
                accepted.append(j)
            else:
                lost[j] = why
        _, weights = mixing_weights(plan, dict.fromkeys(accepted))
        for j in accepted:
            at = 0
            for mine, theirs in self._decoded(late.get(j, self._payload), inbox.vectors[j]):
                self._x[at : at + mine.numel()].add_(theirs.sub_(mine), alpha=weights[j])
                at += mine.numel()
        return Update(done, lost, len(accepted), self._outliers.distance())

    def _decoded(self, sent: Tensor, payload: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the decoded pieces of (the own model, that of a neighbour). They are valid until the next two are requested."""
        for start, stop in pieces(self._x.numel()):
            mine, theirs = self._scratch[0, : stop - start], self._scratch[1, : stop - start]
            yield self._wire.decode_piece(sent, start, mine), self._wire.decode_piece(payload, start, theirs)


def payload_bytes(wire: WireFormat, d: int) -> int:
    """Return how many bytes a peer with a model [d] sends to each neighbour in a round of a gossip algorithm."""
    return wire.num_bytes(d) + (STAMP_BYTES if wire.name.keeps_replicas else 0)


class GossipAlgorithm(Algorithm):
    """The base class of algorithms in which peers average their models with their neighbours.

    Build `round` from `local_step` and `mix_with_neighbors`, or delegate to `gossip_round` or `adapt_then_combine`. These helpers apply
    ``--wire-dtype``, tolerate dropped exchanges, and reject outliers and non-finite models. Without a barrier, they do not wait for
    a slow link if the algorithm `tolerates_staleness`.

    Args:
        state: The model, optimizer and settings of this peer. Available as ``self.state``.

    Example:
        Average only in every fourth round::

            class Periodic(GossipAlgorithm):
                def round(self, plan):
                    done = yield Accumulate()
                    local_step(self, plan, done)
                    if plan.round % 4:
                        return Update(done)
                    return (yield from mix_with_neighbors(self, plan, done))
    """

    wire_dtypes: ClassVar[tuple[str, ...]] = ("fp32", "bf16", "fp16", "int8", "top-k")
    supports_healing = True
    supports_growth = True

    #: Whether the helpers may finish an exchange in a later round, instead of waiting for it. Corrections that assume fresh averages, such
    #: as that of Exact Diffusion, can then diverge. So for a plug-in that keeps state of its own, the default is False.
    tolerates_staleness: ClassVar[bool] = True

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        wire = state.wire.name
        kind = PlainMixing if wire.kind == "fp32" else ReplicaMixing if wire.keeps_replicas else RoundedMixing
        self.mixing = kind(state, self.outliers)
        num_faulty = state.options.clipped_gossip if isinstance(state.options, RobustMixing) else None
        self._clipping = Clipping(state, num_faulty) if num_faulty else None
        self._last_mix: MixResult | None = None  # None if exchanges end with their round
        self._gradient_mixing: GradientMixing | None = None

    def waits_whole_round_for(self, peer: int) -> bool:
        gradients = self._gradient_mixing
        return (gradients is not None and gradients.is_patient) or super().waits_whole_round_for(peer)

    def enable_carrying(self) -> None:
        if self.tolerates_staleness:
            self._last_mix = MixResult({}, {}, frozenset(), frozenset())

    def edges(self) -> Mapping[Any, Any]:
        return self.mixing.edges() if isinstance(self.mixing, ReplicaMixing) else {}

    def retain_neighbors(self, peers: Collection[int]) -> None:
        if isinstance(self.mixing, ReplicaMixing):
            self.mixing.retain_neighbors(peers)

    def restore_edges(self, edges: Mapping[Any, Any]) -> None:
        if isinstance(self.mixing, ReplicaMixing):
            self.mixing.restore_edges(edges)


def enable_gradient_mixing(algorithm: Algorithm, gradients: GradientMixing) -> None:
    """Make `gossip_round` also average the gradients. Call this before the first round."""
    assert isinstance(algorithm, GossipAlgorithm)
    algorithm._gradient_mixing = gradients


def model_exchange(algorithm: GossipAlgorithm, plan: RoundPlan) -> Exchange | Mix | None:
    """Return the effect that swaps models in this round, or None if there is nothing to do. Pass its answer to `mix_models`."""
    check_symmetric(plan)
    mixing, last = algorithm.mixing, algorithm._last_mix
    if last is None:
        return mixing.exchange(plan) if plan.neighbors else None
    peers = tuple(sorted(last.waiting.union(plan.neighbors) - last.busy))
    send = mixing.exchange(plan._replace(neighbors=peers)).send if peers else {}
    # Gradients cross only edges that are on time. Unless it waits, a faster peer stays ahead after one late exchange, and gets none.
    keeps_in_step = algorithm._gradient_mixing is not None and algorithm.state.different_data
    return Mix(send, dict(zip(plan.neighbors, plan.weights, strict=True)), keeps_in_step=keeps_in_step)


def mix_models(algorithm: GossipAlgorithm, plan: RoundPlan, answer: Inbox | MixResult, done: Accumulated) -> Update:
    """Mix the received models into this peer's model, and return an `Update` that reports the work `done`."""
    if isinstance(answer, Inbox):
        return _mix(algorithm, plan, answer, done, {})
    algorithm._last_mix, pairs = answer._replace(pairs={}), answer.pairs.items()
    planned = dict(zip(plan.neighbors, plan.weights, strict=True))
    if (agreed := {**planned, **{j: pair.weight for j, pair in pairs}}) != planned:
        plan = make_plan(plan.round, plan.peer, agreed)
    inbox = Inbox({j: pair.received for j, pair in pairs}, answer.lost)
    return _mix(algorithm, plan, inbox, done, {j: pair.sent for j, pair in pairs if pair.staleness})


def _mix(
    algorithm: GossipAlgorithm, plan: RoundPlan, inbox: Inbox, done: Accumulated, late: Mapping[int, Tensor]
) -> Update:
    if algorithm._clipping is not None:
        plan = algorithm._clipping.clip(plan, inbox.vectors, late)
    return algorithm.mixing.mix_(plan, inbox, done, late)


def gossip_round(algorithm: GossipAlgorithm, plan: RoundPlan) -> RoundGenerator:
    """Run a round of D-PSGD: exchange models while computing the gradient, then average them and apply the gradient.

    Many local steps can remove the whole difference between two models. Mixing the models from before these steps removes it again, so it
    changes its sign and can grow. With local steps, W is therefore replaced by (I + W) / 2, which has no negative eigenvalues.

    Args:
        algorithm: The algorithm of this peer.
        plan: The neighbours and mixing weights of this round.

    Returns:
        A generator for ``yield from``, whose result is the `Update` of the round.
    """
    if algorithm.state.local_steps > 1:
        plan = plan.lazy()
    gradients = algorithm._gradient_mixing  # None without --mix-gradients
    accumulate = gradients.accumulate if gradients else Accumulate()
    if (exchange := model_exchange(algorithm, plan)) is None:
        done, models = (yield accumulate), Inbox({})
    else:
        done, models = yield Both(accumulate, exchange, sends_again=gradients is not None)
    if gradients:
        done = yield from gradients.mix(plan, models, done)
    with lazy_buffers(algorithm.state):
        update = mix_models(algorithm, plan, models, done)
    local_step(algorithm, plan, done)
    return gradients.end_round(update) if gradients else update


def accumulate_during(
    exchange: Exchange | Gather | None, *, computes: bool = True
) -> Effects[tuple[Accumulated, Inbox]]:
    """Overlap the gradient computation with an exchange.

    Args:
        exchange: The exchange, or None if the peer has no neighbours in this round.
        computes: False for a peer that only waits for the round to close.

    Returns:
        A generator for ``yield from``, whose result is the pair of `Accumulated` and `Inbox`.
    """
    if exchange is None:
        return (yield Accumulate(computes)), Inbox({})
    done, inbox = yield Both(Accumulate(computes), exchange)
    return done, inbox


def adapt_then_combine(algorithm: GossipAlgorithm, plan: RoundPlan) -> RoundGenerator:
    """Run a round that steps first and averages afterwards: ``x_i(k+1) = sum_j W_ij (x_j(k) - lr * g_j(k))``.

    Args:
        algorithm: The algorithm of this peer.
        plan: The neighbours and mixing weights of this round.

    Returns:
        A generator for ``yield from``, whose result is the `Update` of the round.
    """
    done: Accumulated = yield Accumulate()
    local_step(algorithm, plan, done)
    return (yield from mix_with_neighbors(algorithm, plan, done))


def local_step(algorithm: Algorithm, plan: RoundPlan, done: Accumulated) -> None:
    """Apply this peer's gradient or displacement to its model, and advance the learning-rate schedule.

    Args:
        algorithm: The algorithm of this peer.
        plan: The neighbours and mixing weights of this round.
        done: The result of `Accumulate`.
    """
    algorithm.state.end_round(plan.round)
    apply_own(algorithm, done)


def mix_with_neighbors(algorithm: GossipAlgorithm, plan: RoundPlan, done: Accumulated) -> RoundGenerator:
    """Exchange models with the neighbours, and replace this peer's model by the weighted average. Call it at most once per round.

    Args:
        algorithm: The algorithm of this peer.
        plan: The neighbours and mixing weights of this round.
        done: The result of `Accumulate`.

    Returns:
        A generator for ``yield from``, whose result is the `Update` of the round.
    """
    earlier = Update(done)
    if (last := algorithm._last_mix) is not None and last.busy:
        # Exchanges have ended during the computation. Mixing them first frees their edges for this round.
        earlier = mix_models(algorithm, plan, (yield Mix({}, {}, only_collects=True)), done)
    exchange = model_exchange(algorithm, plan)
    update = mix_models(algorithm, plan, Inbox({}) if exchange is None else (yield exchange), done)
    distance = earlier.neighbor_distance if update.neighbor_distance is None else update.neighbor_distance
    return Update(done, {**earlier.lost, **update.lost}, earlier.num_received + update.num_received, distance)
