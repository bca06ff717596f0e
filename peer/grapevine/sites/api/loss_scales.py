"""Finds the GradScaler of a loop. Its gradients are still scaled at the end of `Gossip.chunks`, and each site has its own scale."""

import gc
from weakref import WeakSet

from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from grapevine.sites.api.instances import instances_of
from grapevine.sites.api.replica import refusal
from grapevine.sites.torch_internals import LOSS_SCALE, SCALED_OPTIMIZERS


class LossScales:
    """Create it after a backward pass of the loop."""

    def __init__(self) -> None:
        gc.collect()  # a scaler may belong to an earlier training
        self._scalers = WeakSet(instances_of(GradScaler))

    def current(self) -> list[GradScaler]:
        """Return the scalers that have scaled a loss. All have the same scale. Raises ClusterError."""
        if self._disagree():
            raise refusal(
                "this process has several GradScalers with different scales, so gossip.chunks can't unscale the gradients "
                "for ring-all-reduce; use one for all losses, and delete the others"
            )
        return self._used()

    def check(self, optimizer: Optimizer) -> None:
        """Raise ClusterError if this optimizer, which is about to step, would get scaled gradients."""
        used = self._used()
        if used and not any(id(optimizer) in getattr(each, SCALED_OPTIMIZERS) for each in used):
            raise refusal(
                "this process has a GradScaler that the optimizer's step does not use, so gossip.chunks can't tell the scale "
                "of the gradients for ring-all-reduce; call scaler.step(optimizer), or delete the scaler of an earlier training"
            )

    def _used(self) -> list[GradScaler]:
        return [each for each in self._scalers if getattr(each, LOSS_SCALE, None) is not None]

    def _disagree(self) -> bool:
        return len(used := self._used()) > 1 and len({each.get_scale() for each in used}) > 1
