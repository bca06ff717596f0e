"""Runs a module of examples/ on an emulated device, so that several hosts can share a few cores.

    python emulated_device.py MODEL_CLASS SECONDS_PER_SAMPLE MODULE [ARGUMENT ...]

A forward and backward pass of the class takes at least that long. Everything else takes its real time.
"""

import runpy
import sys
import time
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.utils._pytree import tree_leaves


class EmulatedDevice:
    def __init__(self, model_class: str, sample_seconds: float) -> None:
        self._model_class, self._sample_seconds, self._until = model_class, sample_seconds, 0.0
        register_module_forward_pre_hook(self._before_forward)
        register_module_forward_hook(self._after_forward)

    def _is_training(self, module: nn.Module) -> bool:
        return type(module).__name__.endswith(self._model_class) and torch.is_grad_enabled()  # FSDP2 adds a prefix

    def _before_forward(self, module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if self._is_training(module):
            self._until = time.monotonic() + len(inputs[0]) * self._sample_seconds

    def _after_forward(self, module: nn.Module, _: object, outputs: Any) -> None:
        if self._is_training(module):
            engine = torch.autograd.Variable._execution_engine
            tree_leaves(outputs)[0].register_hook(lambda _: engine.queue_callback(self._after_backward))

    def _after_backward(self) -> None:
        time.sleep(max(self._until - time.monotonic(), 0))


if __name__ == "__main__":
    _, model_class, seconds, *sys.argv = sys.argv
    EmulatedDevice(model_class, float(seconds))
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
