"""Finds the moving averages in a script's variables, and replaces each by its mean over the peers after the final mean.

A peer's average has followed its own replica. An average has the shapes of a trained module, and values near those that this module has
had. A frozen copy or a best model is not an average, because it equals one of those values (provenance.py).
"""

from collections import deque
from collections.abc import Iterable, Iterator
from types import FunctionType, ModuleType
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.scripts.gossip.hooks.participant import Participant
from grapevine.scripts.runtime.state.model_buffers import models_of
from grapevine.scripts.runtime.state.read_keys import callers
from grapevine.sites.api.weight_averages import NAME
from grapevine.sites.core.agreement import AVERAGES, stage_of
from grapevine.sites.core.checksums import has_checksum
from grapevine.system.user_code import is_user_code
from grapevine.training.step.copy_search import Copy, in_order

#: The search goes through this many variables, attributes and keys, as in `trainer.callbacks[0].ema.module`.
MAX_DEPTH: Final = 6
#: It looks for objects only in containers of at most this size. Larger ones hold data.
MAX_ENTRIES: Final = 64


def average_over_peers(script: Participant, num_steps: int, *, needs_name: bool) -> None:
    """Load the mean of each average, which has followed this many steps. Raises ClusterError.

    Args:
        needs_name: Whether to take only objects whose name or class, or that of their owner, matches `NAME`. With private data, other
            objects may be personal models.
    """
    found = {
        stage_of(AVERAGES, " ".join(path)): copies
        for path, copies in _copies_of(script.model.covered())
        if (NAME.search(" ".join(path[-4:])) or not needs_name)
        and script.provenance.is_average([each.tensor for each in copies])
    }
    for stage in sorted(found):
        script.site.average(stage, found[stage], num_steps)
        script.provenance.add_mean([each.tensor for each in found[stage]])


def _copies_of(trained: list[Tensor]) -> Iterator[tuple[list[str], list[Copy]]]:
    """Yield the objects with the shapes of a trained module. The path of each has the names and classes that lead to it on all peers."""
    addresses = {each.data_ptr() for each in trained}
    originals: dict[tuple[Any, ...], tuple[list[Tensor], list[Tensor]]] = {}  # the weights and buffers, by their shapes
    for module in (each for model in models_of(trained) for each in model.modules()):
        parameters, buffers = _floats(module.parameters()), _floats(module.buffers())
        state = _floats(
            each for layer in module.modules() for each in (*layer.parameters(False), *layer.buffers(False))
        )
        for tensors in parameters, [each for each in parameters if each.data_ptr() in addresses], state:
            if any(each.data_ptr() in addresses for each in tensors):
                originals.setdefault(tuple(each.shape for each in tensors), (tensors, buffers))
    most = MAX_ENTRIES + 2 * max(map(len, originals), default=0)
    frames = [each for each in callers() if is_user_code(each.f_code.co_filename)]
    scopes = [*(each.f_locals for each in frames), *(each.f_globals for each in frames)]
    queue, seen = deque(([name], each) for scope in scopes for name, each in sorted(scope.items())), set[int]()
    while queue:
        path, holder = queue.popleft()
        kind = type(holder)
        if id(holder) in seen or issubclass(kind, Tensor | Optimizer | type | ModuleType | FunctionType):
            continue
        seen.add(id(holder))
        if kind in (dict, list, tuple) and len(holder) > most:
            continue
        path, entries, is_module = [*path, kind.__name__], _entries(holder), issubclass(kind, nn.Module)
        tensors = _floats(nn.Module.parameters(holder) if is_module else (each for _, each in entries))
        original = originals.get(tuple(each.shape for each in tensors))
        if original and addresses.isdisjoint(each.data_ptr() for each in tensors):
            of_buffers = in_order(original[1], _floats(holder.buffers())) if is_module else []
            yield path, [*map(Copy, original[0], tensors, strict=True), *of_buffers]
        elif len(path) < 2 * MAX_DEPTH and (len(entries) <= MAX_ENTRIES or not issubclass(kind, dict | list | tuple)):
            queue.extend(([*path, str(name)], each) for name, each in entries)


def _entries(holder: Any) -> list[tuple[object, Any]]:
    """Return the contents of an object without running its code."""
    if issubclass(kind := type(holder), dict):
        return [(key if type(key) in (str, int) else "", each) for key, each in [*dict.items(holder)]]
    if kind in (list, tuple):
        return [*enumerate(holder)]
    try:
        attributes = object.__getattribute__(holder, "__dict__")
    except AttributeError:
        return []
    return [*attributes.items()]


def _floats(values: Iterable[Any]) -> list[Tensor]:
    return [
        each for each in values if issubclass(type(each), Tensor) and has_checksum(each) and each.is_floating_point()
    ]
