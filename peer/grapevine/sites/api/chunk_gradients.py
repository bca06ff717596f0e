"""Turns the gradients of an incomplete loop of chunks into those of a whole batch, in each layout."""

from collections.abc import Iterator
from functools import cached_property, partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.shards import is_sharded, local_of
from grapevine.sites.torch_internals import FsdpGradients
from grapevine.system.torch_internals import version_of
from grapevine.training.devices import accelerators_of, synchronize


class ChunkGradients:
    """The gradients of one rank. A loop calls `begin`, `have_changed` after each chunk, and then `finish` and `release`."""

    def __init__(self, model: nn.Module, ranks: Ranks) -> None:
        self._model, self._ranks, self._parameters = model, ranks, [*model.parameters()]
        self._wrappers = [each for each in model.modules() if isinstance(each, DistributedDataParallel)]
        self._has_unused = any(each.find_unused_parameters for each in self._wrappers)
        self._devices = accelerators_of(map(local_of, self._parameters))
        self._versions: dict[int, tuple[Tensor, int]] = {}
        #: By the number of the parameter: its gradient before the loop, and a copy of the local values.
        self._earlier: dict[int, tuple[Tensor, Tensor]] = {}
        self._hooks: dict[int, RemovableHandle] = {}

    @cached_property
    def _fsdp(self) -> FsdpGradients:
        return FsdpGradients(self._model)

    def wait_for_device(self) -> None:
        for each in self._devices:
            synchronize(each)

    def begin(self) -> None:
        """Copy the gradients that exist already, because they must not be scaled."""
        if next(self._fsdp.unreduced(), None) is not None and self._fsdp.can_reduce:
            self._fsdp.reduce()
        found = {number: each.grad for number, each in enumerate(self._parameters) if each.grad is not None}
        values = [each.coalesce().values() if each.is_sparse else local_of(each) for each in found.values()]
        if values and nn.utils.get_total_norm(values, 1.0) != 0:
            for number in found:
                self._copy(number)
                if not is_sharded(parameter := self._parameters[number]) and parameter.requires_grad:
                    self._hooks[number] = parameter.register_hook(partial(self._before_first, number))  # type: ignore[no-untyped-call]
        self.have_changed()

    def _copy(self, number: int) -> None:
        self._earlier.pop(number, None)
        if (gradient := self._parameters[number].grad) is not None:
            self._earlier[number] = gradient, local_of(gradient).detach().clone()

    def _before_first(self, number: int, _: Tensor) -> None:
        """Copy a gradient again, because the script may have called `zero_grad` inside the first chunk."""
        if self._hooks.get(number) is not None:
            self._hooks.pop(number).remove()
            self._copy(number)

    def have_changed(self) -> bool:
        """Return whether a backward pass has run since the last call. This does not wait for the device."""
        before, self._versions = self._versions, {id(each): (each, version_of(each)) for each in self._accumulators()}
        changed = any(key not in before or before[key][1] != version for key, (_, version) in self._versions.items())
        if changed and before and self._has_unused:  # from now on, a gradient can change without its hook
            self._remove_hooks()
        return changed

    def _accumulators(self) -> Iterator[Tensor]:
        for each in self._parameters:
            if (gradient := each.grad) is not None:
                yield gradient if type(gradient) is Tensor else local_of(gradient)
        yield from self._fsdp.unreduced()

    @property
    def has_earlier(self) -> bool:
        return bool(self._earlier)

    @property
    def is_local(self) -> bool:
        """Whether the last pass of DDP has run without an all-reduce."""
        return not all(each.require_forward_param_sync for each in self._wrappers)

    @property
    def needs_own_reduction(self) -> bool:
        """Whether the wrapper has a state that only a synchronizing backward pass of its own clears."""
        return (self._has_unused and self.is_local) or not self._fsdp.can_reduce

    @property
    def can_finish(self) -> bool:
        return self._fsdp.can_reduce

    def finish(self, factor: float, *, may_differ: bool) -> None:
        """Multiply what the loop has added by a factor, and make up for a synchronization that it has left out. All ranks call this.

        Args:
            may_differ: Whether any rank has `is_local`, or scales with `has_earlier`, whose copies may be from before an all-reduce.
        """
        self._versions = {}
        self._fsdp.reduce()
        with torch.no_grad():
            for number in range(len(self._parameters)) if factor != 1 else ():
                self._scale(number, factor)
            # The script may have passed the module inside DDP, so that `is_local` is unknown.
            if self._ranks.size > 1 and (may_differ or (factor != 1 and not self._wrappers)):
                self._all_reduce()

    def _scale(self, number: int, factor: float) -> None:
        parameter = self._parameters[number]
        if (gradient := parameter.grad) is None or number in self._hooks:  # the loop has added nothing
            return
        original, earlier = self._earlier.get(number, (None, None))
        if is_sharded(gradient) and gradient is not original:  # FSDP2 adds in place, so the script has cleared it
            earlier = None
        if gradient.is_sparse:  # its values may share their memory with another gradient
            parameter.grad = gradient * factor if earlier is None else (gradient - earlier) * factor + earlier
        elif earlier is None:
            local_of(gradient).mul_(factor)
        else:
            local_of(gradient).sub_(earlier).mul_(factor).add_(earlier)

    def _all_reduce(self) -> None:
        """Average the replicated gradients, as DDP does. A rank may lack one that another rank has."""
        replicated = [each for each in self._parameters if not is_sharded(each)]
        own = [None if each.grad is None else each.grad.is_sparse and each.grad.sparse_dim() for each in replicated]
        pending = []
        for parameter, *kinds in zip(replicated, *self._ranks.all_gather(own), strict=True):
            if (sparse_dim := next((each for each in kinds if each is not None), None)) is None:
                continue
            if parameter.grad is None:
                zeros = torch.zeros_like(parameter)
                parameter.grad = zeros.to_sparse(sparse_dim) if sparse_dim else zeros
            if sparse_dim:
                parameter.grad = parameter.grad.coalesce() / self._ranks.size
            else:
                parameter.grad.div_(self._ranks.size)
            pending.append(dist.all_reduce(parameter.grad, async_op=True))
        for work in pending:
            work.wait()
        for wrapper in self._wrappers:
            wrapper.require_forward_param_sync = True  # as after its own all-reduce, so that it broadcasts the buffers

    def release(self) -> None:
        self._remove_hooks()
        self._earlier, self._versions = {}, {}

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.popitem()[1].remove()
