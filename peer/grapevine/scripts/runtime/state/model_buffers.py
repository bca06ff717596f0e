"""Finds the state associated with an optimizer's parameters: buffers such as BatchNorm statistics, and model copies such as an EMA."""

import gc
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakTensorKeyDictionary

from grapevine.scripts.runtime.state.scope import select
from grapevine.sites.core.buffer import Buffer, saved_buffers

#: A network that is larger than the trained model by this factor is not considered a version of it.
MAX_UNTRAINED: Final = 2.0


class ModelBuffers:
    """Assigns each persistent buffer to a trained parameter, with whose gradient it is then sent.

    An optimizer has no reference to its modules, so they are found through the garbage collector, once for each new model. A hook in
    `nn.Module` would miss copied and loaded models, and would slow down every forward pass.

    Attributes:
        changing: The large buffers that were seen to change, and are therefore sent.
    """

    def __init__(self) -> None:
        self.changing: set[Buffer] = set()
        self._found = WeakTensorKeyDictionary()

    def of(self, parameters: Iterable[Tensor], trained: Iterable[Tensor]) -> list[Buffer]:
        """Return the buffers that belong to these parameters, in the same order on all peers.

        Args:
            trained: The parameters of all optimizers.
        """
        parameters = list(parameters)
        if any(parameter not in self._found for parameter in parameters):
            self._search([*trained, *parameters])
        return [buffer for parameter in parameters for buffer in self._found[parameter]]

    def _search(self, trained: list[Tensor]) -> None:
        order = {id(parameter): number for number, parameter in reversed([*enumerate(trained)])}
        for parameter in trained:
            self._found[parameter] = []
        seen: set[int] = set()
        models, includes = select(trained, with_lazy=True)
        for root in _roots(models, order):
            for number, module in _walk(root, order, None, seen):
                if number is not None:
                    self._found[trained[number]] += [each for each in saved_buffers(module) if includes(each.tensor)]


def untrained_weights(trained: Iterable[Tensor]) -> list[Tensor]:
    """Return the weights outside the optimizers that a checkpoint of version 0.3 or earlier contains, in its order.

    If they are much larger than the trained model, as a pretrained network can be, only copies of the model are returned.

    Args:
        trained: The parameters of all optimizers.
    """
    trained = list(trained)
    ids = {id(parameter) for parameter in trained}
    found: dict[int, Tensor] = {}
    of_copies: set[int] = set()
    limit, shapes = MAX_UNTRAINED * sum(map(Tensor.numel, trained)), _shapes(trained)
    gc.collect()  # then the modules are in the same order on all peers
    models, includes = select(trained, with_lazy=True)
    for root in models:
        parameters: dict[int, Tensor] = {id(parameter): parameter for parameter in root.parameters()}
        if parameters and not parameters.keys() & ids:
            own = _shapes(parameters.values())
            is_copy = shapes <= own and sum(map(math.prod, own.elements())) <= limit
            buffers = (buffer.tensor for module in root.modules() for buffer in saved_buffers(module))
            parameters |= {id(tensor): tensor for tensor in buffers if tensor is not None}
            of_copies.update(parameters if is_copy else ())
        found |= parameters
    weights = [
        tensor for number, tensor in found.items() if number not in ids and includes(tensor) and not is_lazy(tensor)
    ]
    is_large = sum(map(Tensor.numel, weights)) > limit + len(weights)
    return [each for each in weights if id(each) in of_copies] if is_large else weights


def _shapes(tensors: Iterable[Tensor]) -> Counter[tuple[int, ...]]:
    return Counter(tuple(each.shape) for each in tensors if not is_lazy(each))


def models_of(parameters: Iterable[Tensor]) -> list[nn.Module]:
    """Return the outermost modules that contain these parameters."""
    parameters = list(parameters)
    order = {id(parameter): number for number, parameter in enumerate(parameters)}
    return _roots(select(parameters, with_lazy=True).models, order)


def _roots(models: Iterable[nn.Module], order: dict[int, int]) -> list[nn.Module]:
    """Return the models that contain trained parameters. `order` maps each parameter's id to its index."""
    roots = []
    for module in models:
        numbers = [order[id(parameter)] for parameter in module.parameters() if id(parameter) in order]
        if numbers:
            roots.append((min(numbers), -len(numbers), -sum(1 for _ in module.modules()), module))
    return [root for *_, root in sorted(roots, key=lambda found: found[:3])]


def _walk(
    module: nn.Module, order: dict[int, int], inherited: int | None, seen: set[int]
) -> Iterator[tuple[int | None, nn.Module]]:
    """Yield each module with the index of the parameter to which its buffers are assigned.

    That is the first trained parameter of the module, or of its nearest ancestor that has one.
    """
    if id(module) in seen:
        return
    seen.add(id(module))
    own = next((order[id(parameter)] for parameter in module.parameters() if id(parameter) in order), inherited)
    yield own, module
    for child in module.children():
        yield from _walk(child, order, own, seen)
