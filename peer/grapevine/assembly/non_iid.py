"""Warns early in a run if non-IID data will cost much accuracy: on slow edges, and with BatchNorm."""

import logging
from typing import Final

from torch import nn

from grapevine.balancing.gossip_advice import MANY_ROUNDS, SlowEdge, non_iid_warning
from grapevine.options.config import Config
from grapevine.options.plan import TrainingPlan
from grapevine.options.request import MIXING_GRADIENTS
from grapevine.system.logs import event
from grapevine.system.own_process import print_notice
from grapevine.training.feature_shift import is_measurable
from grapevine.training.torch_internals import BatchNorm

log = logging.getLogger("grapevine.peer")

#: An edge must be slow in this many consecutive rounds. The first slices of any link are small.
SLOW_ROUNDS: Final = 20
BATCH_NORM: Final = (
    "BatchNorm trains with the statistics of each peer's own data, so the model loses accuracy on strongly non-IID data; "
    "use GroupNorm or LayerNorm, or override train() of your module to keep pretrained BatchNorm layers in evaluation mode"
)


def warn_about_batch_norm(config: Config, peer: int, module: nn.Module) -> None:
    """Log a warning if the data are non-IID, and a layer trains with batch statistics. The peers of `up` print only one.

    Any partition but `own` is an experiment that the user chose. Private sites measure their layers instead (training/feature_shift.py).
    """
    if config.partition in ("iid", "iid-fixed") or config.peers == 1 or (peer and not config.addresses):
        return
    layers = [layer for layer in module.modules() if isinstance(layer, BatchNorm) and layer.training]
    if layers and not (config.partition == "own" and all(map(is_measurable, layers))):
        log.warning(BATCH_NORM, extra=event("batch-norm-non-iid"))


class NonIidWatch:
    """Warns once if the data are non-IID, and an edge needs many steps to exchange a model.

    Args:
        prints: Whether to also print the warning, because scripts hide the log.

    Attributes:
        is_needed: Whether `add` may still warn.
    """

    def __init__(self, config: Config, plan: TrainingPlan, *, prints: bool = False) -> None:
        self._options, self._corrects_drift, self._prints = config.model_dump(), bool(plan.correct_drift), prints
        self.is_needed = config.algorithm in MIXING_GRADIENTS and not config.is_iid
        self._slow_rounds: dict[int, int] = {}

    def add(self, peer: int, edge: SlowEdge | None) -> None:
        """Record the slowest edge of a peer after a round."""
        if edge is None or edge.rounds < MANY_ROUNDS:
            self._slow_rounds[peer] = 0
            return
        self._slow_rounds[peer] = self._slow_rounds.get(peer, 0) + 1
        if self.is_needed and self._slow_rounds[peer] >= SLOW_ROUNDS:
            self.is_needed = False
            message = non_iid_warning(edge, self._options, corrects_drift=self._corrects_drift)
            log.warning("%s", message, extra=event("slow-non-iid", neighbor=edge.neighbor, rounds=edge.rounds))
            if self._prints:
                print_notice(f"warning: {message}")
