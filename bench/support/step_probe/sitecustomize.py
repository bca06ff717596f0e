"""Records the optimizer steps of every Python process that has this folder in its PYTHONPATH, for public_scripts.py.

After each step, a process appends a line to the file `$STEP_PROBE/PID`: the monotonic time, and the number of samples that it has computed
for this step. The samples are counted at the first convolution or embedding that runs in training mode. The probe uses no module hook,
because that would prevent sharding. It does not import torch, because that would delay launchers and daemons.
"""

import os
import sys
from collections.abc import Callable, Sequence
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder
from os import open as open_file  # Grapevine patches files and clocks later
from os import write
from time import monotonic
from types import ModuleType
from typing import Any


class Probe:
    """Counts the samples of a process, and writes its steps."""

    def __init__(self, folder: str) -> None:
        self._folder, self._samples = folder, 0
        self._file: int | None = None
        self._first_layer: tuple[int, ...] | None = None

    def install(self) -> None:
        layers = sys.modules["torch.nn"]
        for layer in layers.Conv2d, layers.Embedding:
            layer.forward = self._counting(layer.forward)
        sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(self._after_step)

    def _counting(self, forward: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        @wraps(forward)
        def counted(layer: Any, input: Any) -> Any:
            if layer.training:
                self._first_layer = self._first_layer or tuple(layer.weight.shape)
                if layer.weight.shape == self._first_layer:
                    self._samples += len(input)
            return forward(layer, input)

        return counted

    def _after_step(self, *_: object) -> None:
        if self._file is None:
            self._file = open_file(f"{self._folder}/{os.getpid()}", os.O_WRONLY | os.O_CREAT, 0o600)
        write(self._file, f"{monotonic()} {self._samples}\n".encode())
        self._samples = 0


class AfterTorch:
    """An import finder that installs the probe as soon as torch has been imported."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is not None:
            loader: Any = spec.loader
            execute = loader.exec_module

            def execute_and_install(module: ModuleType) -> None:
                execute(module)
                Probe(os.environ["STEP_PROBE"]).install()

            loader.exec_module = execute_and_install
        return spec


if "STEP_PROBE" in os.environ:
    sys.meta_path.insert(0, AfterTorch())
