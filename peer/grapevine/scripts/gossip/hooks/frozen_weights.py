"""Finds the weights of an unchanged script that gossip does not average. sites/core/frozen_weights.py synchronizes them."""

import gc
import itertools
import math
import weakref
from collections.abc import Sequence
from contextlib import AbstractContextManager

from torch import Tensor, nn

from grapevine.scripts.runtime.global_hooks import NEW_PARAMETER, hooked
from grapevine.scripts.runtime.state.model_buffers import models_of
from grapevine.scripts.runtime.state.scope import join_scope, select
from grapevine.sites.core.checksums import has_checksum
from grapevine.sites.core.frozen_weights import Untrained, untrained_in
from grapevine.system.torch_internals import ORIGINAL_MODULE


class FrozenSearch:
    """With `is_whole_process`, this covers all modules of the process. Otherwise it covers only the passed and the trained ones."""

    def __init__(self, *, has_own_data: bool) -> None:
        self.is_whole_process = True
        self._has_own_data = has_own_data
        self._made = weakref.WeakValueDictionary[int, nn.Module]()

    def active(self) -> AbstractContextManager[object]:
        """Record the order in which the script makes its modules. Only this distinguishes two models with the same layers."""
        numbers = itertools.count()
        return hooked(NEW_PARAMETER, lambda module, *_: self._made.update({next(numbers): module}))

    def models(self, mixed: Sequence[Tensor]) -> list[nn.Module]:
        return select(mixed).models if self.is_whole_process or join_scope() else models_of(mixed)

    def find(self, mixed: Sequence[Tensor]) -> Untrained:
        gc.collect()
        order = {id(module): number for number, module in self._made.items()}
        roots = self.models(mixed)
        includes = select(mixed).includes if join_scope() else lambda _: True
        roots.sort(key=lambda root: min(order.get(id(each), math.inf) for each in root.modules()))
        inner = (getattr(each, ORIGINAL_MODULE, each) for each in roots)
        modules = (each for root in inner for each in root.named_modules(prefix=type(root).__name__))
        return untrained_in(
            modules, mixed, lambda each: has_checksum(each) and includes(each), has_own_data=self._has_own_data
        )
