"""Notices when a script pauses its training to evaluate, copy or save its model, and shows it the cluster's mean meanwhile.

A pause begins with `eval()`, a forward pass without gradients, `state_dict()`, a copy or a save. It ends with the next training pass or
step. All pauses between two steps show the same mean. A training pass that is mistaken for a pause only computes its gradient at the mean.
"""

import os
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from functools import wraps
from traceback import walk_stack
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.scripts.gossip.hooks.life_cycle import SKIPPING_TO_END
from grapevine.scripts.gossip.hooks.mean_budget import MeanBudget
from grapevine.scripts.gossip.hooks.own_steps import OwnSteps
from grapevine.scripts.gossip.hooks.provenance import LocalFiles, tensors_in
from grapevine.scripts.runtime.file_access.functions import SAVERS
from grapevine.scripts.runtime.global_hooks import BEFORE_STEP, hooked
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.system.torch_internals import transform_level
from grapevine.sites.torch_internals import NormBase

#: At most this many modules and call sites are cached.
MAX_CACHED: Final = 10_000


class Use(Enum):
    """What the script does with its model. A COPY or FORWARD that recurs in each step belongs to the training, as in an EMA or a GAN."""

    COPY = auto()
    FORWARD = auto()
    EVALUATION = auto()
    SAVE = auto()


class Pauses:
    """Swaps the script's weights between its replica and the mean.

    Attributes:
        files: The saved files that hold local weights.
    """

    def __init__(self) -> None:
        self.files, self._budget = LocalFiles(), MeanBudget(time.monotonic())
        self._script: OwnSteps | None = None  # None while Grapevine itself uses the model
        self._phase: weakref.ref[OwnSteps] | None = None
        self._trainer = 0, 0  # the process and the thread
        self._is_trained: dict[int, tuple[weakref.ref[nn.Module], bool]] = {}
        self._last_used: dict[int, int] = {}  # the step, by call site
        self._mean: Tensor | None = None
        self._replica: list[Tensor] | None = None  # set while the model holds the mean
        self._refused_age: int | None = (
            None  # set if the script has evaluated the replica: the steps since its last call there
        )
        self._has_replica_graph = False  # whether the last forward pass with gradients used the replica
        self._lacks_time = False  # whether the last request for a mean timed out, or exceeded the budget
        self._is_nested = self._awaits_backward = self._has_others = False

    @contextmanager
    def active(self) -> Iterator[None]:
        with ExitStack() as patches:
            patches.enter_context(patched(nn.Module, "__call__", self._calling))
            patches.enter_context(patched(nn.Module, "train", self._evaluating))
            patches.enter_context(patched(nn.Module, "state_dict", self._copying))
            patches.enter_context(patched(nn.Module, "__getstate__", self._copying))
            patches.enter_context(patched(torch.autograd, "backward", self._before_backward))
            patches.enter_context(patched(torch.autograd, "grad", self._before_backward))
            patches.enter_context(hooked(BEFORE_STEP, self.end))
            for each in SAVERS:
                for name in each.names.split():
                    if hasattr(each.owner, name):
                        patches.enter_context(patched(each.owner, name, self._saving(each.parameters.split())))
            yield

    def watch(self, script: OwnSteps) -> None:
        """Notice the pauses after a step."""
        if self._phase is None or self._phase() is not script:
            self._budget = self._budget if self._phase else MeanBudget(time.monotonic())
            self._phase, self._is_trained, self._last_used = weakref.ref(script), {}, {}
        for cached in self._is_trained, self._last_used:
            if len(cached) > MAX_CACHED:
                cached.clear()
        self._script, self._trainer = script, (os.getpid(), threading.get_ident())
        self._has_others |= script.has_others

    def suspend(self) -> None:
        """End the pause, and ignore all uses of the model until `watch`."""
        self.end()
        self._script = self._mean = None
        self._awaits_backward = self._has_replica_graph = False

    def end(self, *_: object) -> None:
        """Return to the replica, because the training continues."""
        replica, self._replica, self._refused_age = self._replica, None, None
        if replica is not None and self._script is not None and self._mean is not None:
            self._script.model.swap_out(self._mean, replica)

    def _begin(self, use: Use) -> None:
        """Show the mean if possible."""
        if (script := self._script) is None or script.skips or not self._has_others:
            return
        site = hash(tuple((id(frame.f_code), line) for frame, line in walk_stack(sys._getframe())))
        step = script.count.in_loop
        age, self._last_used[site] = step - self._last_used.get(site, -2), step
        if self._replica is not None or (use in (Use.COPY, Use.FORWARD) and age in (0, 1)):
            return
        # A best model must be the evaluated one. So after an evaluation of the replica, only a rarer evaluation gets the mean.
        evaluates = use in (Use.FORWARD, Use.EVALUATION)
        if self._refused_age is not None and not (evaluates and age > self._refused_age):
            return
        if not self._show(script, site, may_ask=age != 0):
            if age and not script.has_other_weights:
                script.provenance.add_replica()
            if evaluates:
                self._refused_age = age if self._lacks_time else 0

    def _show(self, script: OwnSteps, site: int, *, may_ask: bool) -> bool:
        seconds = may_ask * self._budget.allowance(site, began := time.monotonic())
        if self._mean is None and not (seconds and script.can_get_mean):
            self._lacks_time |= may_ask
            return False
        self._lacks_time = False
        if script.has_other_weights:
            return False
        if self._mean is None:
            self._mean = script.site.get_mean(seconds)
            self._lacks_time = self._mean is None
            self._budget.charge(site, began, time.monotonic(), has_failed=self._mean is None)
        if self._mean is None:
            return False
        self._replica = script.model.swap_in(self._mean)
        script.provenance.add_mean()
        return True

    # the patches

    def _is_script(self) -> bool:
        """Return whether the caller is the script's training thread, outside of a forward pass and of tracers."""
        if torch.compiler.is_compiling() or self._is_nested or self._trainer != (os.getpid(), threading.get_ident()):
            return False
        return transform_level() is None

    def _concerns(self, module: nn.Module) -> bool:
        if not self._is_script() or self._script is None:
            return False
        known = self._is_trained.get(id(module))
        if known is None or known[0]() is not module:
            is_trained = any(map(self._script.model.holds, nn.Module.parameters(module)))
            known = self._is_trained[id(module)] = weakref.ref(module), is_trained
        return known[1]

    @contextmanager
    def _outermost(self) -> Iterator[None]:
        self._is_nested = True
        try:
            yield
        finally:
            self._is_nested = False

    def _calling(self, call: Method) -> Method:
        @wraps(call)
        def new(module: nn.Module, /, *args: Any, **options: Any) -> Any:
            if torch.compiler.is_compiling() or not self._concerns(module) or torch.jit.is_tracing():  # type: ignore[attr-defined,no-untyped-call]
                return call(module, *args, **options)
            with self._outermost():
                if not torch.is_grad_enabled():
                    self._begin(Use.FORWARD if module.training or self._awaits_backward else Use.EVALUATION)
                else:
                    if module.training or self._awaits_backward:
                        self.end()
                        self._awaits_backward = True
                    self._has_replica_graph = self._replica is None
                return call(module, *args, **options)

        return new

    def _evaluating(self, train: Method) -> Method:
        @wraps(train)
        def new(module: nn.Module, mode: bool = True) -> Any:
            if mode or not self._concerns(module) or isinstance(module, NormBase):
                return train(module, mode)
            with self._outermost():
                if not self._awaits_backward:
                    self._begin(Use.EVALUATION)
                return train(module, mode)

        return new

    def _copying(self, read: Method) -> Method:
        @wraps(read)
        def new(module: nn.Module, /, *args: Any, **options: Any) -> Any:
            if not self._concerns(module):
                return read(module, *args, **options)
            with self._outermost():
                self._begin(Use.COPY)
                return read(module, *args, **options)

        return new

    def _before_backward(self, backward: Method) -> Method:
        @wraps(backward)
        def new(*args: Any, **options: Any) -> Any:
            if not self._is_script():
                return backward(*args, **options)
            if self._has_replica_graph and self._replica is not None:  # it needs the weights of its forward pass
                self.end()
            self._awaits_backward = False
            with self._outermost():  # activation checkpointing repeats forward passes
                return backward(*args, **options)

        return new

    def _saving(self, parameters: list[str]) -> Method:
        """Return the patch for a function whose first `parameters` are the content and the file."""

        def wrap(save: Method) -> Method:
            @wraps(save)
            def new(*args: Any, **options: Any) -> Any:
                if not self._is_script() or self._phase is None or (script := self._phase()) is None:
                    return save(*args, **options)
                content, file = map((dict(zip(parameters, args, strict=False)) | options).get, parameters)
                with self._outermost():
                    if script.model.shares_memory(tensors := tensors_in(content)):
                        self._begin(Use.SAVE)
                    result = save(*args, **options)
                    if self._has_others and (script.life_cycle in SKIPPING_TO_END or not script.skips):
                        self.files.see(file, is_local=script.provenance.has_local(tensors), lacks_time=self._lacks_time)
                    return result

            return new

        return wrap
