"""D-PSGD and MATCHA for a script whose optimizer gets the mean gradient of its neighbourhood (option --mix-gradients).

The batch of a round is finished when the script has its gradient. When the closing policy has ended the round, the neighbours exchange the
gradients that they have. The script then runs its step, and the models are mixed as usual. A straggler does not wait: it uses the gradients
that have arrived during its step, and its own one is sent in the next round. So does that of a second optimizer.

The script waits for the gradients. So they cross only the edges whose models have arrived within the round, and a slow link carries none.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from grapevine.channel.gossip import MixGradient, PhaseModel
from grapevine.channel.slots import map_slots
from grapevine.checkpoints.script_optimizer import ScriptOptimizer
from grapevine.daemon.gossip.gradient_screen import Screens
from grapevine.daemon.gossip.neighbor_gradients import NeighborGradients
from grapevine.daemon.gossip.script_trainer import ScriptTrainer
from grapevine.options.config import Config
from grapevine.protocols.gossip.algorithm import PeerState, RoundGenerator
from grapevine.protocols.gossip.effects import Accumulate, Accumulated, Both, Exchange, FinishStep, Mix, MixResult
from grapevine.protocols.gossip.gossip_round import GossipAlgorithm, local_step, mix_models, model_exchange
from grapevine.protocols.gossip.outliers import CORRUPT
from grapevine.training.trainer import ChunkEvent
from grapevine.wire.compression import wire_format
from grapevine.wire.wire_dtype import WireDtype
from grapevine_topology import RoundPlan

#: Without a barrier, a round waits this many seconds for the optimizer step. A slower step counts towards the next round.
STEP_SECONDS: Final = 1.0


class _ScreenedOptimizer(ScriptOptimizer):
    """Adds the usual sizes of the gradients to a snapshot."""

    def __init__(self, names: str, screens: Screens) -> None:
        super().__init__(names)
        self._screens = screens

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"sizes": self._screens.history()}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        super().load_state_dict(saved)
        self._screens.inherit(saved.get("sizes"))


class NeighborTrainer(ScriptTrainer):
    """A script trainer that also mixes its gradients with those of its neighbours.

    Attributes:
        waiting: The weight of the script's gradient while the script waits for this round's exchange; otherwise 0.
    """

    def __init__(self, vector: Tensor, model: PhaseModel, config: Config, notify: Callable[[ChunkEvent], None]) -> None:
        super().__init__(vector, model.names, 1, notify)
        slots, flags = map_slots(Path(model.gradient_path), model.shapes)
        # the last slot has the buffers, which are sent with the model
        self._slots, self._flags = slots[:-1], flags[:-1]
        wire = WireDtype.parse(config.wire_dtype or "fp32")
        wire = WireDtype("int8") if wire.keeps_replicas else wire  # top-k would need error feedback
        self.gradients = NeighborGradients(
            [*map(len, self._slots)], wire_format(wire), reuses=config.partition == "own"
        )
        self.local_optimizer = _ScreenedOptimizer(model.names, self.gradients.screens)
        self.waiting = 0.0
        self._counts_samples = config.weighting == "samples"
        self._has_exchanged = self._awaits_step = False

    def hand_over(self, request: MixGradient) -> None:
        """Queue the script's gradient for sending, and mix it. If it completes the current round's batch, mix it after the exchange."""
        if not request.samples:
            self.gradients.has_nonfinite = True
            return
        weight = request.samples if self._counts_samples else 1.0
        self.gradients.add(self._slots, self._flags.tolist(), weight)
        if request.is_first and self.is_open and request.opened == self.opened and not self._has_exchanged:
            self.waiting = weight
        else:
            self._mix(weight)

    def end_exchange(self) -> None:
        self._has_exchanged, self._awaits_step = True, bool(self.waiting)
        self.release()

    def release(self) -> None:
        """Give a waiting script its mean gradient."""
        if self.waiting:
            self._mix(self.waiting)
            self.waiting = 0.0
            self.on_change()

    def _mix(self, weight: float) -> None:
        self.gradients.mix_(self._slots, flags := self._flags.tolist(), weight)
        self._flags.numpy()[:] = flags

    def close(self, round: int, reason: str) -> Accumulated:
        self._has_exchanged = False
        return super().close(round, reason)

    @property
    def quota_done(self) -> bool:
        if self._has_exchanged:
            return not self._awaits_step or self.wants_model or super().quota_done
        return bool(self.waiting) or super().quota_done


class NeighborRounds(GossipAlgorithm):
    """Runs D-PSGD or MATCHA with gradient mixing. The two algorithms differ only in their round plans."""

    sends_after_close = False
    tolerates_staleness = True

    def __init__(self, state: PeerState, config: Config, trainer: NeighborTrainer) -> None:
        super().__init__(state)
        self._trainer = trainer
        self._step = FinishStep(config.round_timeout if config.closing == "barrier" else STEP_SECONDS)
        self._refused: set[int] = set()  # the neighbours whose last model was an outlier, or invalid
        self._awaits_sites = False

    def waits_whole_round_for(self, peer: int) -> bool:
        """Return whether to extend the exchange's timeout, as is needed for the gradients of federated sites.

        A large site sends its gradient much later than a small one. Its own closing policy bounds that delay.
        """
        return self._awaits_sites

    def round(self, plan: RoundPlan) -> RoundGenerator:
        gradients, edges = self._trainer.gradients, dict(zip(plan.neighbors, plan.weights, strict=True))
        self._awaits_sites = False
        exchange = model_exchange(self, plan) or Exchange.swap((), self.state.params)
        if isinstance(exchange, Mix):
            # Otherwise a faster site stays ahead after one late exchange, and never gets gradients again.
            exchange = exchange._replace(keeps_in_step=self.state.different_data)
        _, models = yield Both(Accumulate(keeps_open=True), exchange)
        if isinstance(models, MixResult):
            arrived, on_time = set(models.pairs), {j for j, pair in models.pairs.items() if not pair.staleness}
        else:
            arrived = on_time = set(models.vectors)
        self._awaits_sites = self.state.different_data
        inbox = yield gradients.exchange(plan.round, on_time.intersection(edges))
        # A neighbour skips the gradients if the models were late at its end. They are mixed all the same.
        lost = {j: reason for j, reason in inbox.lost.items() if reason not in ("stale", "declined")}
        for j in inbox.vectors.keys() - self._refused:
            if not gradients.receive(plan.round, j, edges[j], inbox.vectors[j]):
                lost[j] = CORRUPT
        if self.state.quarantines:
            gradients.screen(plan.round, plan.peer, self.state.num_peers)
            self.anomaly = gradients.screens.verdict(plan.peer)
        self._trainer.end_exchange()
        done = yield self._step
        update = mix_models(self, plan, models, done)
        local_step(self, plan, done)
        self._refused = (self._refused - arrived) | (arrived & update.lost.keys())
        return update._replace(lost={**lost, **update.lost})
