"""Begins and ends the phases of a script. A new one begins when an optimizer is about to train parameters outside the `ScriptVector`.

The daemon runs a new peer for each phase (sites/daemon/gossip_session.py)."""

import weakref
from collections.abc import Callable
from typing import Final

from torch import Tensor, nn

from grapevine.channel.events import Event
from grapevine.options.request import ClusterRequest
from grapevine.scripts.gossip.hooks.batch_norm import BatchNormFreezer
from grapevine.scripts.gossip.hooks.frozen_weights import FrozenSearch
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.scripts.runtime.engine_connection import EngineConnection
from grapevine.sites.channel.gossip import LoopEnded, MeanReport, PhaseModel
from grapevine.sites.core.ending import leave
from grapevine.sites.core.frozen_weights import OWN_BUFFERS, FrozenWeights, checksum_of
from grapevine.sites.core.transfers import Transfers
from grapevine.system.own_process import print_notice, print_warning
from grapevine.training.feature_shift import WARM_UP
from grapevine.training.torch_internals import BatchNorm

BATCH_NORM: Final = (
    "BatchNorm trains with the statistics of each site's own data, so the model loses accuracy on strongly non-IID data; in that "
    "case, add --freeze-batch-norm N at all sites, where N is about half of the steps, or use GroupNorm or LayerNorm"
)
CANNOT_FREEZE: Final = (
    "a BatchNorm layer uses the statistics of each site's own data, and --freeze-batch-norm can't freeze it; set track_running_stats=True, "
    "and keep models that are not trained in eval()"
)
FROZEN: Final = (
    "the BatchNorm statistics are now frozen; if the loss rises, freeze them later or lower the learning rate"
)
SITES_DIFFER: Final = (
    "the sites' data are strongly non-IID, so the BatchNorm statistics are frozen after step {}; --freeze-batch-norm "
    "0 turns this off"
)
NOT_FROZEN: Final = "--freeze-batch-norm had no effect, because no torch.nn BatchNorm layer was trained for {} steps"
ALONE: Final = "the script now trains other parameters, but the other peers already finished"


def _num_batches(layer: nn.Module) -> int | None:
    return int(count) if isinstance(count := layer.num_batches_tracked, Tensor) and not count.is_meta else None


class Phases:
    """Manages the script's training phases.

    Attributes:
        number: The current phase, starting at 1.
        difference: Why the peers ended with different models, or an empty string.
        planned: The training loop's number of steps, if it is known and this phase began inside the loop.
    """

    def __init__(self, daemon: EngineConnection, request: ClusterRequest) -> None:
        self.number, self.planned = 0, 0
        self.difference: Event | str = ""
        self.frozen = FrozenSearch(has_own_data=request.has_own_data)
        self._frozen_weights = FrozenWeights(daemon, Transfers())
        self._daemon, self._request = daemon, request
        self.missing: list[str] = []  # messages about the sites that were missing in earlier phases
        self._untrained = 0  # the checksum at the end of the last loop
        self._norms: list[tuple[weakref.ref[nn.Module], int | None]] = []
        self.batch_norm = BatchNormFreezer(WARM_UP if request.freezes_automatically else request.freeze_batch_norm or 0)
        self._may_freeze = self._has_trained_norm = False
        self._warned: set[str] = set()

    def begin(self, model: ScriptVector, message: PhaseModel, *, may_freeze: bool) -> None:
        """Join the next phase of the run. Raises ClusterError.

        Args:
            may_freeze: Whether this site requests frozen BatchNorm statistics if its data are non-IID.
        """
        self._may_freeze = may_freeze
        self.number += 1
        if self.number > 1:
            print_notice(
                f"the script trains other parameters now; phase {self.number} mixes {len(model.vector):,} values"
            )
        message = self._frozen_weights.describe(message, self.frozen.find(model.covered()))
        self._daemon.send(message._replace(freeze_batch_norm=self._request.freeze_batch_norm))
        joined = self._daemon.join() if self.number == 1 else self._daemon.join_again()
        if joined.has_other_buffers:
            self._warn(OWN_BUFFERS)
        if self._request.has_own_data:
            self.batch_norm.begin_phase(model.batch_norms)
            layers = (each for root in self.frozen.models(model.parameters) for each in root.modules())
            self._norms = [(weakref.ref(each), _num_batches(each)) for each in layers if isinstance(each, BatchNorm)]

    def after_step(self, steps: int, frozen_at: int = 0) -> None:
        """Freeze BatchNorm, or warn about it.

        Args:
            steps: The completed global steps of this phase, including skipped ones.
            frozen_at: The step at which the ring freezes BatchNorm, or 0. It is decided again in each phase.
        """
        had_frozen, is_automatic = self.batch_norm.has_frozen, self._request.freezes_automatically
        self.batch_norm.after_step(steps, is_enabled=not is_automatic or 0 < frozen_at <= steps)
        if self.batch_norm.has_frozen and not had_frozen:
            print_notice(SITES_DIFFER.format(frozen_at) if is_automatic else FROZEN)
        # A script can call `train()` at any time, and a model that it does not use is in this mode too.
        for reference, before in self._norms if steps.bit_count() == 1 else ():
            if (
                (layer := reference()) is not None
                and (before is None or _num_batches(layer) != before)
                and layer.training
            ):
                if layer not in self.batch_norm:
                    self._warn(CANNOT_FREEZE)
                elif self._may_freeze:
                    self._has_trained_norm = True
                elif not self._request.freeze_batch_norm:
                    self._warn(BATCH_NORM)

    def end_loop(self, model: ScriptVector) -> None:
        """Record the untrained weights. At the end of the script, they may no longer exist."""
        self._untrained, self.planned = self._frozen_weights.checksum(self.frozen.find(model.covered())), 0

    def end_phase(self, save: Callable[[], object]) -> None:
        """Wait until the other scripts have reached their next phase too. If all have ended instead, the loop continues alone."""
        self._finish(LoopEnded(goes_on=True), save)

    def keep_missing(self, averaged: MeanReport) -> None:
        for each in averaged.missing:
            self.missing.append(
                f"in phase {self.number}, the data of peer {each.site} were missing for {each.steps} steps"
            )

    def end_script(self, model: ScriptVector, save: Callable[[], object]) -> None:
        """Leave the run, and compare the final model with the other peers'. `save` sends the final state if it is requested."""
        if self._has_trained_norm and not self.batch_norm.has_frozen:
            self._warn(BATCH_NORM)
        if self._request.freeze_batch_norm and not self.batch_norm.has_frozen:
            self._warn(NOT_FROZEN.format(self.batch_norm.warm_up))
        self._finish(LoopEnded(False, checksum_of(model.tensors()), self._untrained), save)

    def _finish(self, ended: LoopEnded, save: Callable[[], object]) -> None:
        left, difference = leave(self._daemon, ended, save)
        self.difference = difference or self.difference
        if ended.goes_on and not left.goes_on and self._daemon.is_open:
            self._daemon.lose(ALONE if left.difference else "this peer's daemon stopped")

    def _warn(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            print_warning(message)
