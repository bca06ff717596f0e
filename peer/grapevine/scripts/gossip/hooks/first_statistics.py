"""Keeps one peer's first batch out of the BatchNorm statistics with which all peers start.

A script joins after its first backward pass, and all peers copy one model. If that peer's inputs are not normalized, its variances are
already huge. The healthy peers would then change them almost as much as the faulty one, and no peer would be an outlier.
"""

from contextlib import AbstractContextManager
from functools import wraps
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.sites.core.device_copies import overwrite
from grapevine.sites.torch_internals import NormBase

#: The first batch counts as usual unless it multiplies the largest variance of a layer by this factor.
MAX_GROWTH: Final = 10.0


class FirstStatistics:
    """Records the running statistics of each layer before its first training pass."""

    def __init__(self) -> None:
        self._before: dict[int, tuple[nn.Module, list[Tensor]]] = {}
        self._is_recording = True

    def active(self) -> AbstractContextManager[object]:
        return patched(nn.Module, "__call__", self._recording)

    def forget(self) -> None:
        """Discard the records, because the script has loaded other statistics."""
        self._before.clear()

    def undo_large_changes(self) -> None:
        """Restore the statistics whose variance has grown too much, and stop recording."""
        for layer, before in self._before.values():
            if layer.training and (now := _statistics(layer)) and now[0].shape == before[0].shape:
                has_grown = now[0].max() > MAX_GROWTH * before[0].to(now[0]).max()
                for tensor, old in zip(now, before, strict=True):
                    overwrite(tensor, old.to(tensor).where(has_grown, tensor))
        self._is_recording = False
        self.forget()

    def _recording(self, call: Method) -> Method:
        @wraps(call)
        def new(module: nn.Module, /, *args: Any, **options: Any) -> Any:
            if not torch.compiler.is_compiling() and self._is_recording and module.training and torch.is_grad_enabled():
                for layer in module.modules():
                    if id(layer) not in self._before and (found := _statistics(layer)):
                        self._before[id(layer)] = layer, [each.clone() for each in found]
            return call(module, *args, **options)

        return new


def _statistics(layer: nn.Module) -> list[Tensor]:
    """Return the running variance and mean of a layer, if it has any values for them."""
    found = (layer.running_var, layer.running_mean) if isinstance(layer, NormBase) else ()
    return [each for each in found if type(each) is Tensor and each.numel() and not each.is_meta]
