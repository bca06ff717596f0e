"""Freezes the running statistics of BatchNorm after a warm-up (`--freeze-batch-norm`).

In training mode, each site normalizes with the statistics of its own batches, but the model is evaluated with those of all sites. A frozen
layer uses the common statistics in training too (Zhong et al. 2023, arXiv 2303.06530). Its weight and bias are still trained.

A frozen layer no longer stabilizes a high learning rate, so without the option, training/feature_shift.py decides."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

from torch import nn

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.sites.torch_internals import NormBase


class BatchNormFreezer:
    """Keeps each layer in evaluation mode once it has been in the global model for `warm_up` steps; 0 means never.

    Attributes:
        has_frozen: Whether any layer was ever frozen.
    """

    def __init__(self, warm_up: int) -> None:
        self.warm_up, self.has_frozen, self._steps = warm_up, False, 0
        self._freeze_at = WeakKeyDictionary[nn.Module, int]()  # in steps of the current phase
        self._frozen = WeakKeyDictionary[nn.Module, bool]()  # the mode that the script has asked for

    def __contains__(self, layer: nn.Module) -> bool:
        return layer in self._freeze_at

    @contextmanager
    def active(self) -> Iterator[None]:
        """Let frozen layers ignore `train()`. Nothing is stored in a layer, so the script can copy and pickle its model."""
        with (
            patched(nn.Module, "train", self._wrap_train),
            patched(nn.Module, "load_state_dict", self._wrap_reset),
            patched(NormBase, "reset_running_stats", self._wrap_reset),
        ):
            try:
                yield
            finally:
                for layer in [*self._frozen]:
                    self._unfreeze(layer)

    def begin_phase(self, layers: Iterable[nn.Module]) -> None:
        """Count the steps from 0 again. New layers begin their warm-up; the others continue it, or stay frozen."""
        earlier = {layer: step - self._steps for layer, step in self._freeze_at.items()}
        frozen = {layer: earlier[layer] for layer in self._frozen}
        self._freeze_at = WeakKeyDictionary(frozen | {layer: earlier.get(layer, self.warm_up) for layer in layers})
        self._steps = 0

    def after_step(self, steps: int, *, is_enabled: bool = True) -> None:
        """Freeze the layers whose warm-up is over after `steps` global steps. This count can decrease after a network partition."""
        if not self.warm_up:
            return
        self._steps = steps
        for layer, freeze_at in self._freeze_at.items():
            if steps < freeze_at or not is_enabled:
                self._unfreeze(layer)
            else:
                self._frozen.setdefault(layer, layer.training)
                layer.training, self.has_frozen = False, True

    def _unfreeze(self, layer: nn.Module) -> None:
        if layer in self._frozen:
            layer.training = self._frozen.pop(layer)

    def _wrap_train(self, train: Method) -> Method:
        @wraps(train)
        def new(module: nn.Module, mode: bool = True) -> object:
            result = train(module, mode)
            if isinstance(module, NormBase) and module in self._frozen:
                self._frozen[module], module.training = mode, False
            return result

        return new

    def _wrap_reset(self, reset: Method) -> Method:
        """Restart a layer's warm-up when its statistics are discarded, by `swa_utils.update_bn` or by loading the initial weights."""

        @wraps(reset)
        def new(module: nn.Module, *args: Any, **options: Any) -> Any:
            result = reset(module, *args, **options)
            for layer in module.modules():
                if layer in self and layer.num_batches_tracked == 0:
                    self._freeze_at[layer] = self._steps + self.warm_up
                    self._unfreeze(layer)
            return result

        return new
