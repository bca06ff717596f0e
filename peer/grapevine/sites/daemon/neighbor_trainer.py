"""Connects a script's optimizer to the mixing of gradients in a D-PSGD round (gossip/mixing/gradient_mixing.py).

The batch of a round is finished when the script has its gradient. When the closing policy has ended the round, the neighbours exchange the
gradients that they have. The script then runs its step, and the models are mixed as usual. A straggler does not wait: it uses the gradients
that have arrived during its step, and its own one is sent in the next round. So does that of a second optimizer.
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from grapevine.assembly.parts import make_wire
from grapevine.checkpoints.script_optimizer import ScriptOptimizer
from grapevine.gossip.core.algorithm import Algorithm
from grapevine.gossip.core.effects import Accumulate, Accumulated, Effects, FinishStep, Inbox, MixResult
from grapevine.gossip.mixing.gradient_mixing import GradientMixing
from grapevine.gossip.mixing.neighbor_gradients import NeighborGradients
from grapevine.gossip.robustness.gradient_screen import Screens
from grapevine.options.config import Config
from grapevine.sites.channel.gossip import MixGradient, PhaseModel, StepsReport
from grapevine.sites.channel.slots import map_slots
from grapevine.sites.daemon.script_trainer import ScriptTrainer
from grapevine.training.chunks.trainer import ChunkEvent
from grapevine_topology import RoundPlan

#: Without a barrier, a round waits this many seconds for the optimizer step, plus twice the duration of the last one. A slower step
#: counts towards the next round.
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
        step_seconds: The time from the last mixed gradient to the report of its step.
    """

    def __init__(self, vector: Tensor, model: PhaseModel, config: Config, notify: Callable[[ChunkEvent], None]) -> None:
        super().__init__(vector, model.names, 1, notify)
        slots, flags = map_slots(Path(model.gradient_path), model.shapes)
        # the last slot has the buffers, which are sent with the model
        self._slots, self._flags = slots[:-1], flags[:-1]
        self.gradients = NeighborGradients(
            [*map(len, self._slots)], make_wire(config), reuses=config.partition == "own"
        )
        self.local_optimizer = _ScreenedOptimizer(model.names, self.gradients.screens)
        self.waiting = self.step_seconds = 0.0
        self._mixed_at: float | None = None
        self._counts_samples = config.weighting == "samples"
        self._has_exchanged = self._awaits_step = False

    def hand_over(self, request: MixGradient) -> None:
        """Queue the script's gradient for sending, and mix it. If it completes the current round's batch, mix it after the exchange."""
        if not request.samples:
            self.gradients.has_nonfinite = True
            return
        weight = request.samples if self._counts_samples else 1.0
        self.gradients.shorten_(self._slots, self._flags.tolist(), weight, *request.evidence)
        self.gradients.add(self._slots, self._flags.tolist(), weight)
        if request.is_first and self.is_open and request.round_id == self.round_id and not self._has_exchanged:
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
        self._mixed_at = time.monotonic()

    def count(self, report: StepsReport, *, is_valid: bool, is_last: bool) -> None:
        if self._mixed_at is not None:
            self.step_seconds, self._mixed_at = time.monotonic() - self._mixed_at, None
        super().count(report, is_valid=is_valid, is_last=is_last)

    def close(self, round: int, reason: str) -> Accumulated:
        self._has_exchanged = False
        return super().close(round, reason)

    @property
    def quota_done(self) -> bool:
        if self._has_exchanged:
            return not self._awaits_step or self.wants_model or super().quota_done
        return bool(self.waiting) or super().quota_done


class ScriptGradientMixing(GradientMixing):
    """Mixes the gradients that a `NeighborTrainer` has queued, and waits for the script's optimizer step.

    The peer's own screening sees only the displacement of that step, so the gradients are screened here.
    """

    accumulate = Accumulate(keeps_open=True)

    def __init__(self, algorithm: Algorithm, config: Config, trainer: NeighborTrainer) -> None:
        super().__init__(trainer.gradients)
        self._algorithm, self._trainer = algorithm, trainer
        self._step_seconds = config.round_timeout if config.closing == "barrier" else STEP_SECONDS

    def mix(self, plan: RoundPlan, models: Inbox | MixResult, done: Accumulated) -> Effects[Accumulated]:
        state = self._algorithm.state
        # A large site sends its gradient much later than a small one. Its own closing policy bounds that delay.
        self.is_patient = state.different_data
        try:
            yield from self._exchange(plan, models)
        finally:
            self.is_patient = False
        if state.quarantines:
            self._gradients.screen(plan.round, plan.peer, state.num_peers)
            self._algorithm.anomaly = self._gradients.screens.verdict(plan.peer)
        self._trainer.end_exchange()
        stepped: Accumulated = yield FinishStep(self._step_seconds + 2 * self._trainer.step_seconds)
        self._algorithm.screened = self._gradients.screened
        return stepped
