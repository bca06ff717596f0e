"""Tries a task on two samples, to find its mistakes early, and to learn what its forward pass writes to. The check leaves no trace."""

import math
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, default_collate

from grapevine.training.data.reading import copied, first_samples
from grapevine.training.devices import CPU, is_out_of_memory, selected
from grapevine.training.fetching import fetch
from grapevine.training.loss_scale import has_float16
from grapevine.training.model.references import reachable
from grapevine.training.model.rollback import Rollback
from grapevine.training.seeding import preserved_generators, seeded
from grapevine.training.task import Batch, Task, TaskError, explained, num_samples, overrides


class Findings(NamedTuple):
    """What two forward passes have shown.

    Attributes:
        initialized: The entries of `state_dict()` that only the first pass has written to.
        written: Those that the second pass has written to.
        mutable: The ids of all tensors that the passes have written to, also outside the module.
        keeps_module: Whether they have stored a part of the module in the task.
        has_float16: Whether the backward pass has float16 gradients.
    """

    initialized: tuple[str, ...] = ()
    written: tuple[str, ...] = ()
    mutable: frozenset[int] = frozenset()
    keeps_module: bool = False
    has_float16: bool = False


def two_samples(task: Task, dataset: Dataset[Any], method: str) -> list[Any]:
    """Return the first two samples of the result of a data method. Raises TaskError."""
    with explained(f"{method}() of task {task.name!r} failed"), preserved_generators(), seeded(0, CPU):
        dataset = first_samples(dataset, 2)
        samples = fetch(dataset, range(min(2, num_samples(dataset))))
    if not samples:
        raise TaskError(f"{method}() of task {task.name!r} has no sample.")
    return samples


def check_task(
    task: Task, module: nn.Module, samples: list[Any], device: torch.device, others: Sequence[object] = ()
) -> Findings:
    """Compute the loss of some training samples twice. Raises TaskError.

    Args:
        device: The device of the module.
        others: Further objects whose changes are undone.
    """
    watches = True
    with preserved_generators(), seeded(0, device), selected(device):
        while True:
            try:
                return _two_passes(task, module, samples, device, others, watches=watches)
            except TaskError as error:
                if (cause := error.__cause__) is not None and is_out_of_memory(cause) and len(samples) > 1:
                    samples = samples[:1]  # the training splits its batches too
                elif cause is not None and watches:
                    watches = False  # some operators do not support a dispatch mode; an error of the task occurs again
                else:
                    raise


def _two_passes(
    task: Task, module: nn.Module, samples: list[Any], device: torch.device, others: Sequence[object], *, watches: bool
) -> Findings:
    saved, roots = module.state_dict().keys(), [task, module, *others]
    needs_scaling = False

    def entries() -> Iterator[tuple[str, Tensor]]:
        return (
            (name, each) for name, each in chain(module.named_parameters(), module.named_buffers()) if name in saved
        )

    def written_by_pass(rollback: Rollback) -> list[str]:
        nonlocal needs_scaling
        _disable_flattening(module)
        before = [(name, each, each.shape) for name, each in entries()]
        needs_scaling |= has_float16(_checked_loss(task, module, samples, device))
        after, written = dict(entries()), rollback.written()
        for name, tensor, shape in before:
            is_resized = name in after and after[name].numel() != shape.numel()
            if is_resized and tensor.is_floating_point() and not isinstance(tensor, nn.Parameter):
                raise TaskError(
                    f"the forward pass resizes the buffer {name!r}: send one sample through the model in model()."
                )
        return [name for name, tensor, _ in before if id(tensor) in written or after.get(name) is not tensor]

    trainable = {name for name, p in module.named_parameters() if p.requires_grad}
    with Rollback(roots, watches=watches) as outer:
        first = written_by_pass(outer)
        if new := [name for name, p in module.named_parameters() if p.requires_grad and name not in trainable]:
            raise TaskError(
                f"the forward pass creates or unfreezes the parameter {new[0]!r}: send one sample through the model in model()."
            )
        with Rollback(roots, watches=watches) as inner:
            second = written_by_pass(inner)
        parts, mutable = {*map(id, chain(module.modules(), module.parameters()))}, outer.written()
        found = Findings(
            initialized=tuple(name for name in first if name not in second),
            written=tuple(second),
            mutable=frozenset(mutable),
            keeps_module=not parts.isdisjoint(map(id, reachable([task, *others]))),
            has_float16=needs_scaling,
        )
    if found.initialized:
        with Rollback(roots, watches=watches) as again:
            if {*written_by_pass(again)}.isdisjoint(found.initialized):
                raise TaskError(
                    f"the first forward pass initializes {found.initialized[0]!r}, and records that outside the model and the task: "
                    "keep the flag in the layer, or send a batch through the model in model()."
                )
    return found


def _disable_flattening(module: nn.Module) -> None:
    """Keep RNNs from moving their weights into one block for cuDNN, which would look like a write. A `Rollback` undoes this."""
    for layer in module.modules():
        if isinstance(layer, nn.RNNBase):
            vars(layer)["flatten_parameters"] = lambda: None


def _checked_loss(task: Task, module: nn.Module, samples: list[Any], device: torch.device) -> Tensor:
    with explained(f"two samples of task {task.name!r} do not form a batch"):
        batch = Batch.of(task.loader.get("collate_fn", default_collate)(copied(samples))).to(device)
    method = "loss_and_outputs" if overrides(task, "loss_and_outputs") else "loss"
    subject = f"{method}() of task {task.name!r}"
    with explained(f"{subject} fails on two training samples"):
        loss = _loss(task, module, batch)
    if not isinstance(loss, Tensor) or loss.ndim != 0:
        found = f"shape {list(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
        raise TaskError(f"{subject} must return the mean over samples, a scalar tensor, not {found}.")
    if not loss.requires_grad:
        raise TaskError(f"{subject} does not depend on trainable parameters: there is no gradient.")
    if not math.isfinite(loss.item()):
        raise TaskError(f"{subject} is {loss.item()} at the start; check inputs and targets.")
    return loss


def _loss(task: Task, module: nn.Module, batch: Batch) -> object:
    if not overrides(task, "loss_and_outputs"):
        with explained(f"the model of task {task.name!r} fails on two training samples"):
            outputs = batch.outputs(module)
        return task.loss(outputs, batch.targets)
    result: object = task.loss_and_outputs(module, batch)
    if not isinstance(result, tuple | list) or len(result) != 2:
        raise TaskError(f"loss_and_outputs() of task {task.name!r} must return a pair: the loss and the outputs.")
    return result[0]
