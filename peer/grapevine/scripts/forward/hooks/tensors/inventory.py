"""Lists the submodules and parameters of a model. The module tree is walked once, and again only if a guard shows that it changed."""

import weakref
from collections.abc import Iterable, Sequence
from itertools import chain, compress, repeat
from operator import attrgetter, call, methodcaller
from typing import Any, Final

from torch import nn

from grapevine.system.torch_internals import own_parameters
from grapevine.training.torch_internals import own_children

_values: Final = methodcaller("values")
_listing_methods: Final = attrgetter("parameters", "named_parameters", "modules", "named_modules")


def values_in(tables: Iterable[Any]) -> list[Any]:
    """Return the values of all these mappings, except None."""
    return [each for each in chain.from_iterable(map(_values, filter(None, tables))) if each is not None]


class _ModuleTree:
    """The result of `module.modules()`. It keeps no module alive, so the script can free any part of its model."""

    def __init__(self, layers: Sequence[nn.Module]) -> None:
        self._layers = [*map(weakref.ref, layers)]
        self._edges = _edges(layers)

    def layers(self) -> list[nn.Module] | None:
        """Return the modules, or None if the tree changed. As long as all of them are alive, their ids identify them."""
        layers = [each for each in map(call, self._layers) if each is not None]
        return layers if len(layers) == len(self._layers) and _edges(layers) == self._edges else None


def _edges(layers: Sequence[nn.Module]) -> tuple[list[int], list[int]]:
    """Return the number of children of each module, and the ids of all children."""
    tables = [*map(own_children, layers)]
    return [*map(len, tables)], [*map(id, chain.from_iterable(map(_values, filter(None, tables))))]


#: By the id of the root, because a module need not be hashable. An entry is removed with its root.
_trees: Final[dict[int, _ModuleTree]] = {}


def _layers_of(module: nn.Module) -> list[nn.Module]:
    key = id(module)
    if key not in _trees:
        weakref.finalize(module, _trees.pop, key, None)
    elif (known := _trees[key].layers()) is not None:
        return known
    layers = [*module.modules()]
    _trees[key] = _ModuleTree(layers)
    return layers


class ModuleInventory:
    """The current contents of a module.

    Attributes:
        layers: The module and all modules inside it, as `modules()` returns them.
        parameters: All parameters, as `parameters()` returns them.
        requires_grad: The flag of each parameter.
        trained: The parameters that require gradients.
    """

    def __init__(self, module: nn.Module) -> None:
        self.parameters: list[nn.Parameter]
        if _listing_methods(type(module)) == _listing_methods(nn.Module) and "parameters" not in vars(module):
            self.layers = _layers_of(module)
            found = values_in(map(own_parameters, self.layers))
            self.parameters = [*dict(zip(map(id, found), found, strict=True)).values()]
        else:
            self.layers = [*module.modules()]
            self.parameters = [*module.parameters()]
        self.requires_grad = [each.requires_grad for each in self.parameters]
        self.trained = [*compress(self.parameters, self.requires_grad)]

    @property
    def is_functional(self) -> bool:
        """Whether plain tensors replace some parameters, as in `functional_call`."""
        return not all(map(isinstance, self.parameters, repeat(nn.Parameter)))
