"""The parts of a round of the gossip algorithms: an optimizer step of the peer, and the mixing with its neighbours, in either order.

Start reading at `sliced_round`, the default round of D-PSGD and MATCHA. It is a generator, and gossip/interpreter.py executes the effects
that it yields. `Accumulate` computes a gradient until the round closes. `Exchange` swaps vectors with the neighbours, and `Mix` does so
without waiting for slow links. `Both` overlaps the computation with either. formats.py has the arithmetic of the mixing.

`adapt_then_combine` and `gossip_round` always exchange whole models, after and before the step. Plug-ins can use them too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, ClassVar, Final

from torch import Tensor

from grapevine.gossip.core.algorithm import (
    Algorithm,
    PeerState,
    RoundGenerator,
    Update,
    apply_own,
    check_symmetric,
    lazy_buffers,
    zeros,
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
    StartTrainer,
)
from grapevine.gossip.mixing.clipping import Clipping
from grapevine.gossip.mixing.device_mixing import DeviceMixing
from grapevine.gossip.mixing.formats import Mixing, PlainMixing, RoundedMixing, agreed_plan
from grapevine.gossip.mixing.gradient_mixing import GradientMixing
from grapevine.gossip.mixing.moments import MomentMixing
from grapevine.gossip.mixing.references import ReferenceMixing
from grapevine.gossip.mixing.replicas import STAMP_BYTES, ReplicaMixing
from grapevine.gossip.mixing.slice_mixing import SliceMixing
from grapevine.options.methods import DecentralizedSGD, RobustMixing
from grapevine.wire.compression import WireFormat
from grapevine_topology import RoundPlan

NO_WORK: Final = Accumulated(zeros(0), 0, 0, 0.0, (), "")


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
        self.mixing = self._wrapped(kind(state, self.outliers))
        num_faulty = state.options.clipped_gossip if isinstance(state.options, RobustMixing) else None
        self._clipping = Clipping(state, num_faulty) if num_faulty else None
        self._last_mix: MixResult | None = None  # None if exchanges end with their round
        self._gradient_mixing: GradientMixing | None = None
        self._slices: SliceMixing | None = None  # None if all exchanges have whole models
        self._references: ReferenceMixing | None = None

    def _wrapped(self, mixing: Mixing) -> Mixing:
        """Add the copies from and to the device, and the second moments, if this peer needs them."""
        if self.state.staging is not None:
            mixing = DeviceMixing(self.state, self.outliers, mixing)
        moments = self.state.second_moments
        return mixing if moments is None else MomentMixing(self.state, self.outliers, mixing, moments)

    def waits_whole_round_for(self, peer: int) -> bool:
        gradients = self._gradient_mixing
        return (gradients is not None and gradients.is_patient) or super().waits_whole_round_for(peer)

    def enable_carrying(self) -> None:
        if self.tolerates_staleness:
            self._last_mix = MixResult({}, {}, frozenset(), frozenset())
        if _mixing_order(self) == "auto" and self._clipping is None:  # clipping needs the distances of whole models
            self._references = ReferenceMixing(self.state, self.outliers) if self.state.may_quantize else None
            self._slices = SliceMixing(self.state, self.mixing, self._references, self._wrapped)

    def continue_with(self, model: Tensor) -> None:
        super().continue_with(model)
        if self._references is not None and not self.state.samples_clock:  # scripts copy one peer's initial model
            self._references.set_origin()

    def edges(self) -> Mapping[Any, Any]:
        return self.mixing.edges()

    def retain_neighbors(self, peers: Collection[int]) -> None:
        self.mixing.retain_neighbors(peers)
        if self._slices is not None:
            self._slices.retain_neighbors(peers)

    def restore_edges(self, edges: Mapping[Any, Any]) -> None:
        self.mixing.restore_edges(edges)


def _mixing_order(algorithm: Algorithm) -> str:
    return algorithm.options.mixing_order if isinstance(algorithm.options, DecentralizedSGD) else "mix-first"


def decentralized_round(algorithm: GossipAlgorithm, plan: RoundPlan) -> RoundGenerator:
    """Return the round of D-PSGD or MATCHA that `--mixing-order` and the other options select."""
    if algorithm._slices is not None:
        return sliced_round(algorithm, algorithm._slices, plan)
    if _mixing_order(algorithm) == "mix-first" or algorithm._gradient_mixing is not None:
        return gossip_round(algorithm, plan)
    return adapt_then_combine(algorithm, plan)


def sliced_round(algorithm: GossipAlgorithm, slices: SliceMixing, plan: RoundPlan) -> RoundGenerator:
    """Run a round in which slow edges exchange a slice of the model during the computation, and fast ones the whole model after the step.

    With --mix-gradients, fast edges exchange their models during the computation too, and then their gradients. For SGD, that is the same.
    """
    state, gradients = algorithm.state, algorithm._gradient_mixing
    accumulate = gradients.accumulate if gradients else Accumulate()
    overlapped = plan.lazy() if state.local_steps > 1 else plan  # see `gossip_round`

    # 1. Compute the gradient. Meanwhile, exchange slices, and finish the exchanges of earlier rounds.
    if overlaps := bool(slices.has_work(plan) or gradients):
        if is_early := not gradients and (state.has_script or not state.steps_locally):  # see `StartTrainer`
            yield StartTrainer()
        exchange = slices.exchange(overlapped, slices=True, whole=gradients is not None)
        update = Update(NO_WORK)
        if is_early:  # mix the slices that arrive before the round closes; the next `Mix` only finishes the others
            update = yield from slices.mix(overlapped, (yield exchange), NO_WORK)
            exchange = Mix({}, {})
        exchange = exchange._replace(keeps_in_step=_keeps_in_step(algorithm))
        done, answer = yield Both(accumulate, exchange, delays_others=True)
        if gradients:
            done = yield from gradients.mix(plan, answer, done)
        update = update.merged((yield from slices.mix(overlapped, answer, done)))
    else:
        update = Update(done := (yield accumulate))

    # 2. Take the optimizer step.
    local_step(algorithm, plan, done)

    # 3. Exchange whole models on the fast edges.
    if not gradients and ((exchange := slices.exchange(plan, slices=False, whole=True)).send or not overlaps):
        update = update.merged((yield from slices.mix(plan, (yield exchange), done)))
    slices.end_round()
    state.bottleneck = slices.bottleneck()
    return gradients.end_round(update) if gradients else update


def _keeps_in_step(algorithm: GossipAlgorithm) -> bool:
    # Gradients cross only edges that are on time. Unless it waits, a faster peer stays ahead after one late exchange, and gets none.
    return algorithm._gradient_mixing is not None and algorithm.state.different_data


def enable_gradient_mixing(algorithm: Algorithm, gradients: GradientMixing) -> None:
    """Make the rounds also average the gradients. Call this before the first round."""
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
    return Mix(send, dict(zip(plan.neighbors, plan.weights, strict=True)), keeps_in_step=_keeps_in_step(algorithm))


def mix_models(algorithm: GossipAlgorithm, plan: RoundPlan, answer: Inbox | MixResult, done: Accumulated) -> Update:
    """Mix the received models into this peer's model, and return an `Update` that reports the work `done`."""
    if isinstance(answer, Inbox):
        return _mix(algorithm, plan, answer, done, {})
    algorithm._last_mix, pairs = answer._replace(pairs={}), answer.pairs.items()
    plan = agreed_plan(plan, answer)
    inbox = Inbox({j: pair.received for j, pair in pairs}, answer.lost)
    return _mix(algorithm, plan, inbox, done, {j: pair.sent for j, pair in pairs if pair.staleness})


def _mix(
    algorithm: GossipAlgorithm, plan: RoundPlan, inbox: Inbox, done: Accumulated, late: Mapping[int, Tensor]
) -> Update:
    if algorithm._clipping is not None:
        plan = algorithm._clipping.clip(plan, inbox.vectors, late)
    return algorithm.mixing.mix_(plan, inbox, done, late)


def gossip_round(algorithm: GossipAlgorithm, plan: RoundPlan) -> RoundGenerator:
    """Run a round of Lian et al.'s D-PSGD: exchange models while computing the gradient, then average them and apply the gradient.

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
        done, models = yield Both(accumulate, exchange, delays_others=gradients is not None)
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
    return earlier.merged(mix_models(algorithm, plan, Inbox({}) if exchange is None else (yield exchange), done))
