"""Describes what a site trains, so that other sites and a later resume can compare it (options/problem.py).

Healthy sites differ in their wrappers, batches, devices and scripts. So this has only what belongs to the model and its optimizers, and
only the values that the training has not changed yet. The tensors' shapes are compared elsewhere, and frozen weights are copied.
"""

import zlib
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final
from weakref import WeakSet

from torch import nn
from torch.optim import Optimizer

from grapevine.options.problem import Problem, Sketch
from grapevine.sites.api.replica import WRAPPERS, Replica
from grapevine.sites.channel.gossip import FrozenWeight
from grapevine.sites.core.frozen_weights import Untrained, checksum_of
from grapevine.sites.core.step_settings import numbers
from grapevine.sites.core.transfers import Transfers
from grapevine.training.task_code import forward_sketches

#: With this limit for layers and for frozen weights, the description fits into a control message.
MAX_SKETCHES: Final = 256
#: The switches of torch's optimizers that change the update. Others, such as `fused`, depend on the device.
SWITCHES: Final = ("nesterov", "amsgrad", "maximize", "centered", "decoupled_weight_decay")

#: The optimizers of earlier `with` blocks. The loop may have changed their settings at another step than that of another site.
_USED: Final = WeakSet[Optimizer]()


def describe(replica: Replica, step: int, frozen: tuple[Sketch, ...]) -> Problem:
    """Return the problem of a site that begins at this step."""
    is_new = not (step or any(each.state or each in _USED for each in replica.optimizers))
    _USED.update(replica.optimizers)
    layers = islice(_layers(replica.model), MAX_SKETCHES * is_new)
    code = forward_sketches(type(each) for each in replica.model.modules())
    return Problem(settings=(*_optimizers(replica, is_new=is_new), *layers), code=code, frozen=frozen * is_new)


def frozen_sketches(
    replica: Replica, transfers: Transfers, untrained: Untrained, described: Sequence[FrozenWeight]
) -> tuple[Sketch, ...]:
    """Return the checksums of the frozen parameters. Copies of trained ones, such as a teacher's, are as random as the initial model."""
    pairs = zip(untrained.common, described, strict=True)
    frozen = [(name, each, weight.checksum) for (name, each), weight in pairs if isinstance(each, nn.Parameter)]
    shapes = {each.shape for _, each, _ in frozen}
    trained = {checksum_of([transfers.whole(each)]) for each in replica.parameters if each.shape in shapes}
    sketches = [
        Sketch(_key(f"{name} {each.dtype}"), tuple(float(int(digit, 16)) for digit in f"{checksum:08x}"), 0.0, name)
        for name, each, checksum in frozen
        if checksum not in trained
    ]
    return tuple(sorted(sketches)[:MAX_SKETCHES])


def _optimizers(replica: Replica, *, is_new: bool) -> Iterator[Sketch]:
    """Yield each setting for all parameters in the order of the model, so that their groups do not count.

    Some parameters may get their optimizer only later. A site is then compared only with those that lack the same ones.
    """
    by_id: dict[int, dict[str, object]] = {}
    for optimizer in replica.optimizers:
        for group in optimizer.param_groups:
            values = {"class": type(optimizer).__name__, **(_settings(group) if is_new else {})}
            if "initial_lr" in group and (is_new or "swa_lr" not in group):  # Lightning's SWA overwrites it in mid-run
                values["lr"] = float(group["initial_lr"])
            by_id |= dict.fromkeys(map(id, group["params"]), values)
    found = [by_id[id(each)] for each in replica.parameters if id(each) in by_id]
    lacking = [number for number, each in enumerate(replica.parameters) if id(each) not in by_id]
    for name in dict.fromkeys(name for values in found for name in values):
        if name != "lr" or all("lr" in values for values in found):
            sketch = _sketch(f"the optimizer's {name}", [values.get(name) for values in found])
            yield sketch._replace(key=_key(f"{sketch.key} {lacking}")) if lacking else sketch


def _settings(group: dict[str, Any]) -> dict[str, object]:
    own = {name: value for name, value in numbers(group).items() if name != "initial_lr"}
    return own | {name: group[name] for name in SWITCHES if name in group}


def _layers(model: nn.Module) -> Iterator[Sketch]:
    """Yield torch's layers that the weights don't show, such as activations and dropout. A path that only one site has does not count."""
    for path, layer in model.named_modules():
        kind = type(layer)
        has_parts = any(True for parts in (layer.children(), layer.parameters(), layer.buffers()) for _ in parts)
        if kind.__module__.startswith("torch.nn.modules.") and not has_parts:
            constants = numbers({name: getattr(layer, name, None) for name in getattr(kind, "__constants__", ())})
            yield _sketch(f"the layer {WRAPPERS.sub('', '.' + path)[1:]}", [[kind.__name__, *constants.values()]])


def _sketch(name: str, values: Sequence[object]) -> Sketch:
    texts = [*map(_text, values)]
    shown = " or ".join([*dict.fromkeys(text for text in texts if text != "None")][:3])
    return Sketch(_key(name), (float(_key(" ".join(texts)) >> 8),), 0.0, f"{name}, which is {shown} here")


def _text(value: object) -> str:
    if isinstance(value, list):
        return f"({', '.join(map(_text, value))})"
    return f"{value:.5g}" if isinstance(value, int | float) and not isinstance(value, bool) else str(value)


def _key(text: str) -> int:
    return zlib.crc32(text.encode())
