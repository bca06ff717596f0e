"""Lists the submodules and parameters of a model. A fast-forward caches the lists, because building them would dominate its time."""

from __future__ import annotations

from itertools import chain, compress
from operator import attrgetter, is_
from typing import Any

from torch import nn
from torch.utils.hooks import RemovableHandle

from grapevine.script.shared_calls.tensors.call_context import has_hooks
from grapevine.system.torch_internals import own_children, own_parameters

_requires_grad = attrgetter("requires_grad")


class ModuleInventory:
    """The current contents of a module. It does not keep the module itself alive.

    Attributes:
        parameters: All parameters.
        submodules: All modules inside it.
        requires_grad: The flag of each parameter.
        trained: The parameters that require gradients.
        has_hooks: Whether the script registered hooks that prevent sharding.
        is_functional: Whether plain tensors replace some parameters.
    """

    def __init__(self, module: nn.Module) -> None:
        layers = list(module.modules())
        self.parameters = list(module.parameters())
        self.submodules = layers[1:]
        self.requires_grad: list[bool] = list(map(_requires_grad, self.parameters))
        self.trained = list(compress(self.parameters, self.requires_grad))
        self.has_hooks = has_hooks(layers, self.parameters)
        self.is_functional = not all(isinstance(each, nn.Parameter) for each in self.parameters)  # `functional_call`


class ReusableInventory(ModuleInventory):
    """An inventory that can cheaply check whether it is still up to date."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__(module)
        layers = [module, *self.submodules]
        tables: list[dict[str, Any]] = [*map(own_children, layers), *map(own_parameters, layers)]
        self._empty = [each for each in tables if not each]
        self._views = [each.values() for each in tables if each]
        self._values = list(chain.from_iterable(self._views))
        self._num_hooks = RemovableHandle.next_id

    def is_current(self) -> bool:
        """Return whether the module is unchanged."""
        values = list(chain.from_iterable(self._views))
        return (
            self._num_hooks == RemovableHandle.next_id
            and not (self.has_hooks or any(self._empty))
            and len(values) == len(self._values)
            and all(map(is_, values, self._values))
            and self.requires_grad == list(map(_requires_grad, self.parameters))
        )
