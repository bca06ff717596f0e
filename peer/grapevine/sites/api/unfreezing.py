"""Parameters that a script trains only later. The model vector has them from the start, so each site may unfreeze them at any step."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from grapevine.sites.api.instances import instances_of
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.shards import is_sharded, local_of
from grapevine.sites.core.checksums import has_checksum
from grapevine.sites.torch_internals import after_backward
from grapevine.training.step.copy_search import sample

NOT_IN_RING: Final = (
    "unfreezes: with ring-all-reduce, all sites apply each gradient, so the optimizer needs {} from the start. Give it all "
    'parameters and unfreeze them only with requires_grad_(True), or use algorithm="dpsgd", as Lightning\'s finetuning '
    "callbacks need"
)
OTHER_LAYOUT: Final = (
    "the run has another model; trying again without the frozen weights, which this loop seemed to unfreeze"
)
NOT_MIXED: Final = (
    "the loop now trains {}, which was frozen, and which the sites do not mix. Start all sites again with `unfreezes` in "
    "grapevine.Gossip or the callback, and name all modules that they unfreeze. The run continues from its `checkpoint`, if it has one"
)
NOT_NAMED: Final = (
    "this loop may give its optimizer further parameters, but a private site sends only those that you name. Pass them as "
    "`unfreezes` at all sites, or the loop stops when it trains them. If it never does, pass unfreezes=[]"
)


def parameters_in(parts: Any) -> Iterator[object]:
    """Yield the parameters of modules, and anything else as it is."""
    if isinstance(parts, nn.Module):
        yield from parts.parameters()
    elif isinstance(parts, Iterable) and not isinstance(parts, Tensor | str):
        for each in parts:
            yield from parameters_in(each)
    else:
        yield parts


class LeftFrozen:
    """Notices if an optimizer that `Gossip` does not know trains a frozen parameter outside the model vector."""

    def __init__(self, unmixed: Mapping[str, Tensor]) -> None:
        self._frozen = {
            name: each for name, each in unmixed.items() if not each.requires_grad and has_checksum(local_of(each))
        }
        self._unfrozen: dict[str, tuple[Tensor, Tensor]] = {}  # each with a sample of its values at that time
        self._num_calls = 0  # since the last one was unfrozen

    def changed(self) -> str:
        """Return the name of a parameter that has changed since it was unfrozen, or "". Call this in each step.

        A comparison waits for the device, so their intervals double. Fused optimizers do not increase a tensor's version.
        """
        self._num_calls += 1
        for name in [name for name, each in self._frozen.items() if each.requires_grad]:
            parameter = self._frozen.pop(name)
            self._unfrozen[name], self._num_calls = (parameter, sample(local_of(parameter)).clone()), 0
        if self._num_calls.bit_count() == 1:
            for name, (parameter, values) in self._unfrozen.items():
                if not torch.equal(sample(local_of(parameter)).to(values), values):
                    return name
        return ""


class UnfrozenGradients:
    """Averages the gradients that DDP leaves out, because their parameters were frozen when it was created.

    That happens at the end of each backward pass in which DDP averages the others, so the script clips the mean. All ranks create this
    object, and call its methods.
    """

    def __init__(self, ranks: Ranks, model: nn.Module, frozen: Sequence[Tensor]) -> None:
        self._ranks, self._frozen = ranks, [each for each in frozen if ranks.size > 1 and not is_sharded(each)]
        self._averaged, self._is_queued = set[int](), False
        own = {*map(id, self._frozen)}
        wrappers = instances_of(DistributedDataParallel) if own else ()
        self._wrappers = [each for each in wrappers if own & {*map(id, each.parameters())}]
        # A rank whose pass has not used the unfrozen weights must take part too.
        hooked = [each for each in model.parameters() if self._wrappers and each.is_floating_point()]
        self._handles = [*map(self._hook, hooked)]

    def _hook(self, parameter: Tensor) -> RemovableHandle:
        was_trained = parameter.requires_grad  # torch refuses a hook for a frozen tensor, but keeps it
        handle: RemovableHandle = parameter.requires_grad_().register_post_accumulate_grad_hook(self._see_gradient)  # type: ignore[no-untyped-call]
        parameter.requires_grad_(was_trained)
        return handle

    def _see_gradient(self, _: Tensor) -> None:
        if not self._is_queued and all(each.require_forward_param_sync for each in self._wrappers):
            self._is_queued = True
            after_backward(self._end_pass)

    def _end_pass(self) -> None:
        self._is_queued = False
        self._average(self._frozen)
        self._averaged = {*map(id, self._frozen)}

    def before_update(self, parameters: Sequence[Tensor]) -> None:
        """Average the gradients of these parameters, unless a backward pass has done that since their last update."""
        due = {*map(id, parameters)} if self._frozen else set()
        self._average([each for each in self._frozen if id(each) in due and id(each) not in self._averaged])
        self._averaged, self._is_queued = self._averaged - due, False

    def _average(self, parameters: Sequence[Tensor]) -> None:
        if not (trained := [each for each in parameters if each.requires_grad]):
            return
        counts = self._ranks.add_up([each.grad is not None and not each.grad.is_sparse for each in trained])
        pending = []
        for each in (each for each, count in zip(trained, counts, strict=True) if count):
            each.grad = torch.zeros_like(each) if each.grad is None else each.grad
            pending.append(dist.all_reduce(each.grad.detach().div_(self._ranks.size), async_op=True))
        for work in pending:
            work.wait()

    def close(self) -> None:
        while self._handles:
            self._handles.pop().remove()
