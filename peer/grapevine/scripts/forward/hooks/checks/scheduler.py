"""Decides whether a forward pass that is not known to be shardable gets its shardability check now, or is replicated without one.

All peers must decide alike, because a checked forward pass draws other random numbers, and numbers its inner calls differently. But each
peer has its own clock. So each proposes what its budget allows, and the first proposal that reaches the leader counts. Late peers and
checkpoints get these decisions too."""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final
from weakref import WeakSet

from torch import nn

from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.profile.sharding_spec import CONSTANT_OUTPUTS, ONE_SAMPLE, UNCHECKED
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.protocol.messages import Position

#: An inner module with this fraction of the parameters is the body of its model, as inside a wrapper that logs the loss.
BODY: Final = 0.9
#: The first call often fills a cache, so the first check of a model includes a repetition in its second call.
FIRST_CALLS: Final = 2
#: A check takes about as long as this many forward passes, with gradients and without.
TRAINING_PASSES, EVALUATION_PASSES = 6, 3


class CheckScheduler:
    """Schedules shardability checks within a time budget. It tracks nested forward passes, to tell models from their submodules."""

    def __init__(self) -> None:
        self._module_stack: list[nn.Module] = []
        self._submodules = WeakSet[nn.Module]()  # the submodules of all models
        # The last outermost forward pass in which a check was refused, for new (True) and known (False) call signatures.
        self._refused_at: dict[bool, Position] = {}

    @contextmanager
    def inside(self, module: nn.Module) -> Iterator[None]:
        """Treat the modules that a `with` block calls as inner modules of this one."""
        self._module_stack.append(module)
        try:
            yield
        finally:
            self._module_stack.pop()

    def is_free(self, signature: CallSignature, module: nn.Module, *, is_training: bool) -> bool:
        """Return whether the budget does not apply: to the first check of a model or of its body, and after a fast-forward."""
        if signature.due == 0:  # after a fast-forward
            return True
        if not (signature.is_first and signature.costs.num_calls <= FIRST_CALLS):
            return False
        if not self._module_stack:
            self._submodules.update(each for each in module.modules() if each is not module)
            return is_training or module not in self._submodules  # `generate` calls the encoder of a model directly
        # The body waits for the second call, in which the whole model may pass.
        is_child = len(self._module_stack) == 1 and is_training and signature.costs.num_calls == FIRST_CALLS
        return is_child and self._is_main(module)

    def admits(
        self, communicator: Communicator, signature: CallSignature, module: nn.Module, *, is_training: bool
    ) -> bool:
        """Return the decision of the cluster about a check that is not free. It takes a round trip to the leader."""
        is_new = signature.sharding_spec is None
        call = communicator.position[:2]
        # One refusal stands for the later inner modules. A late peer repeats failed checks at other calls, so these ask separately.
        is_queued = signature.is_unchecked and communicator.positions.is_nested
        if is_queued and self._refused_at.get(is_new) == call:
            return False
        may_overdraw = (
            is_training
            and self._is_main(module)
            and not _has_failed_variant(signature, communicator.profiler.signatures)
        )
        seconds = self._needed_seconds(signature, is_training=is_training, may_overdraw=may_overdraw)
        # A checkpoint without decisions is from a version that ran all checks at once.
        proposal = not communicator.is_up_to_date or communicator.budget.allows(time.monotonic(), seconds)
        is_admitted = communicator.agree(f"check {signature.number}", proposal=proposal)
        if is_queued and not is_admitted:
            self._refused_at[is_new] = call
        return is_admitted

    def _needed_seconds(self, signature: CallSignature, *, is_training: bool, may_overdraw: bool) -> float:
        """Return the seconds that the time budget must have left for a check: its expected duration, or infinity in the first call."""
        if signature.sharding_spec is None:
            return math.inf
        if may_overdraw and signature.sharding_spec.obstacle in (UNCHECKED, CONSTANT_OUTPUTS):
            return 0.0  # it may overdraw the budget, because nearly all of the speedup depends on it
        if signature.is_unchecked:
            return signature.unchecked_seconds * (TRAINING_PASSES if is_training else EVALUATION_PASSES)
        return signature.recheck_policy.last_check_seconds

    def _is_main(self, module: nn.Module) -> bool:
        """Return whether a module is the outermost model, or holds nearly all of its parameters."""
        return not self._module_stack or _num_parameters(module) >= BODY * _num_parameters(self._module_stack[0])


def _has_failed_variant(signature: CallSignature, signatures: Sequence[CallSignature]) -> bool:
    """Return whether this model has failed a check with other arguments. A detector has many such variants, and all of them fail."""
    return any(
        (other.label, other.costs.trained_bytes) == (signature.label, signature.costs.trained_bytes)
        and other.sharding_spec is not None
        and other.sharding_spec.obstacle not in ("", UNCHECKED, CONSTANT_OUTPUTS, ONE_SAMPLE)
        for other in signatures
    )


def _num_parameters(module: nn.Module) -> int:
    return sum(each.numel() for each in module.parameters())
