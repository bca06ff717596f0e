"""Preserves a script's best score and best model across skipped steps, in its variables and in its files."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import wraps
from itertools import accumulate
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer

from grapevine.script.devices.transfers import overwrite
from grapevine.script.file_access.functions import DELETE, is_binary, replaced
from grapevine.script.file_access.kept_files import KeptFiles
from grapevine.script.patching import Method
from grapevine.script.state.optimizer_state import parameters_of
from grapevine.script.state.variables import reachable_tensors
from grapevine.system.own_process import print_warning

#: A score can be an element of a tensor with this many metrics.
MAX_SCORES: Final = 16
LATER_WEIGHTS: Final = (
    "models that the script saves to new files in skipped steps have the weights of a later step. If the best model is from a skipped "
    "step, use the file that the run wrote at that time"
)


def scores_and_copies(optimizers: Sequence[Optimizer]) -> dict[str, Tensor]:
    """Return the scalar tensors in the script's variables, and its dicts and lists with a copy of the weights, by their paths."""
    models = [{each.shape for each in parameters_of(optimizer)} for optimizer in optimizers]
    containers: dict[int, tuple[Any, dict[str, Tensor]]] = {}
    for path, tensor, owner in reachable_tensors():
        containers.setdefault(id(owner), (owner, {}))[1][path] = tensor
    found: dict[str, Tensor] = {}
    for owner, tensors in containers.values():
        shapes = {each.shape for each in tensors.values()}
        has_only_tensors = isinstance(owner, dict | list) and len(owner) == len(tensors)
        is_copy = has_only_tensors and any(model <= shapes for model in models)
        found |= {path: each.detach() for path, each in tensors.items() if is_copy or _is_score(each)}
    return found


def restore_variables(saved: Mapping[str, Tensor]) -> None:
    """Copy the result of `scores_and_copies` into the variables of this script."""
    paths = {start for path in saved for start in accumulate(path.split("/"), "{}/{}".format)}
    for path, tensor, _ in reachable_tensors(paths):
        if (value := saved.get(path)) is not None and (value.shape, value.dtype) == (tensor.shape, tensor.dtype):
            overwrite(tensor, value)


def _is_score(tensor: Tensor) -> bool:
    """Return whether this is a single number, and neither a label nor a view of the data."""
    is_number = tensor.dim() == 0 or (tensor.shape == (1,) and tensor.is_floating_point())
    return is_number and tensor.untyped_storage().nbytes() <= MAX_SCORES * tensor.nbytes


class ModelFiles(KeptFiles):
    """Also protects earlier files from a script that deletes all but its newest checkpoints, and warns about new ones."""

    _has_warned = False

    @contextmanager
    def active(self) -> Iterator[None]:
        with super().active(), replaced({DELETE: self._delete}):
            yield

    def write(self, save: Method) -> Method:
        @wraps(save)
        def new(content: Any, target: Any, *args: Any, **options: Any) -> Any:
            if self._is_skipping() and not self._has_warned:
                self._has_warned = True
                print_warning(LATER_WEIGHTS)
            return save(content, target, *args, **options)

        return super().write(new)

    def _delete(self, delete: Method) -> Method:
        @wraps(delete)
        def new(path: Any, *args: Any, **options: Any) -> None:
            if self._is_skipping() and options.get("dir_fd") is None:
                inside = (os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)
                if any(self._keeps(each) and is_binary(each) for each in (path, *inside)):
                    return
            delete(path, *args, **options)

        return new
