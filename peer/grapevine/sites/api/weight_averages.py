"""Finds the moving averages of the model, and replaces each by its mean over the sites at the end of the block.

A site's average has followed its own weights, which are biased towards its data. Other copies of the model, such as the best one or a
personal one, stay at the site. So an object counts only if it is an `AveragedModel` that the loop has updated, or if its name says so.
With private data, a name is not enough: an average of gradients has the same shapes, and reveals samples.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from grapevine.checkpoints.registered import active_registry
from grapevine.sites.api.instances import instances_of
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.shards import is_sharded, local_of
from grapevine.sites.core.agreement import AVERAGES, stage_of
from grapevine.system.own_process import print_warning
from grapevine.system.torch_internals import tree_leaves
from grapevine.training.step.copy_search import Copy, in_order, likeness

#: Matches a word in the name of a registered object, of a submodule, or of their class.
NAME: Final = re.compile(
    r"(?<![A-Za-z])(ema|swa|averag)(?![a-df-hj-z])|(EMA|SWA)(?![A-Z]{2})|(Ema|Swa)(?![a-z])|Averag"
)
AMBIGUOUS: Final = (
    "the loop updates several AveragedModel objects, and each site keeps its own; pass them to grapevine.register_state, so that "
    "the sites can pair them"
)


class _Average(NamedTuple):
    """`num_updates` is None if the object does not count them. `load` gives it the tensors of its `state_dict`, which may be clones."""

    copies: list[Copy]
    num_updates: int | None = None
    load: Callable[[], object] = lambda: None


class WeightAverages:
    """All ranks create this object before they join, and call its methods."""

    def __init__(self, replica: Replica, ranks: Ranks, *, has_own_data: bool = False) -> None:
        self._replica, self._ranks, self._has_own_data = replica, ranks, has_own_data
        self._counts = WeakKeyDictionary({each: _count(each) for each in instances_of(AveragedModel)})
        # An average that was copied from the initial model would keep a part of it for long.
        named = self._named()
        self._new = [each.copies for each in named.values() if _are_equal(each.copies)]
        self._began_as_weights = {name for name, each in named.items() if _is_like_weights(each)}
        self._new_sums = [*map(_sums, self._new)]

    def follow_join(self) -> None:
        """Give the weights of the run to the averages that were copies of this site's initial model, and have got no state."""
        for copies, sums in zip(self._new, self._new_sums, strict=True):
            for parameter, tensor in copies if _sums(copies) == sums else ():
                local_of(tensor).detach().copy_(local_of(parameter).detach())
        self._new, self._new_sums = [], []

    def agree(self, average: Callable[..., object]) -> None:
        """Load the means, after the final model. Rank 0 calls `average`, which is that of its `Leader`. Raises ClusterError."""
        averages = self._named()
        known = {_address(copy.tensor) for each in averages.values() for copy in each.copies}
        if self._has_own_data and not self._ranks.rank:  # the other ranks follow the names of this one
            averages = {
                name: each
                for name, each in averages.items()
                if name in self._began_as_weights or _is_like_weights(each)
            }
        models = instances_of(AveragedModel)
        updated = (self._average(each) for each in models if _count(each) != self._counts.get(each, 0))
        others = [each for each in updated if each.copies and _address(each.copies[0].tensor) not in known]
        shapes = [str([copy.tensor.shape for copy in each.copies]) for each in others]
        counts = Counter(shapes)
        averages |= {name: each for name, each in zip(shapes, others, strict=True) if counts[name] == 1}
        if len(counts) < len(shapes) and not self._ranks.rank:
            print_warning(AMBIGUOUS)
        self._agree(averages, average, AVERAGES)

    def agree_in(self, callbacks: Sequence[object], average: Callable[..., object], stages: range) -> None:
        """Do the same for the modules that a framework's callbacks keep, before these save or load them."""
        named = (
            (f"{type(callback).__name__} {number} {name}", each)
            for callback, number in _numbered(callbacks)
            for name, each in getattr(callback, "__dict__", {}).items()
            if isinstance(each, nn.Module)
        )
        self._agree(self._among(named), average, stages)

    def _agree(self, averages: Mapping[str, _Average], average: Callable[..., object], stages: range) -> None:
        found = self._ranks.all_gather([*averages])
        for name in sorted(found[0], key=partial(stage_of, stages)):
            (copies, count, load), is_local = averages.get(name, _Average([])), any(name not in each for each in found)
            self._replica.further = {("average", number): each.tensor for number, each in enumerate(copies)}
            copies = [each for each in copies if not (is_local and is_sharded(each.tensor))]
            self._ranks.lead(partial(average, stage_of(stages, name), copies, count, is_local=is_local))
            load()
        self._replica.further = {}

    def _named(self) -> dict[str, _Average]:
        """Return the averages among the registered objects and the submodules of the model."""
        return self._among(chain(self._replica.model.named_modules(), active_registry().objects.items()))

    def _among(self, named: Iterable[tuple[str, Any]]) -> dict[str, _Average]:
        found, seen = {}, set[int]()
        for name, each in named:
            if not NAME.search(f"{name} {type(each).__name__}"):
                continue
            if isinstance(each, nn.Module) and {*map(_address, each.parameters())} <= seen:
                continue  # such as the layers of an average, each of which would be compared with the whole model
            if (average := self._average(each)).copies:
                if (address := _address(average.copies[0].tensor)) not in seen:
                    found[name] = average
                seen |= {address, *(_address(copy.tensor) for copy in average.copies)}
        return found

    def _average(self, holder: Any) -> _Average:
        """Pair an object's tensors with those of the model or of a submodule, by their order and their shapes."""
        replica = self._replica
        trained = {_address(each) for each in chain(replica.parameters, (p for p, _ in replica.copies.stand_ins))}
        if isinstance(holder, nn.Module):
            parts = [[*holder.parameters()]]
            found = _Average([], _count(holder) if isinstance(holder, AveragedModel) else None)
        else:
            state = holder.state_dict()
            parts = [state, *(state.values() if isinstance(state, Mapping) else ())]
            found = _Average([], load=partial(holder.load_state_dict, state))
        for part in parts:
            tensors = [each for each in _floats(tree_leaves(part)) if _address(each) not in trained]
            own = {*map(_address, tensors)}
            for module in replica.model.modules() if tensors else ():
                copies = _paired(module, tensors, holder, own)
                if any(_address(each.parameter) in trained for each in copies):
                    return found._replace(copies=copies)
        return found


def _paired(module: nn.Module, tensors: Sequence[Tensor], holder: Any, own: set[int]) -> list[Copy]:
    """Return the copies of a module's parameters, and of its buffers if the holder has these. `own` are the addresses of `tensors`."""
    copies = in_order([each for each in _floats(module.parameters()) if _address(each) not in own], tensors)
    if not isinstance(holder, nn.Module):
        return copies or in_order(_floats(module.state_dict(keep_vars=True).values()), tensors)
    return copies and copies + in_order(_floats(module.buffers()), _floats(holder.buffers()))


def _numbered(objects: Sequence[object]) -> Iterator[tuple[object, int]]:
    """Number the objects within each class, because the sites may have different other ones."""
    return ((each, [*map(type, objects[:index])].count(type(each))) for index, each in enumerate(objects))


def _count(average: AveragedModel) -> int:
    count = getattr(average, "n_averaged", None)
    return 0 if count is None or count.is_meta else int(count)


def _floats(values: Any) -> list[Tensor]:
    return [each for each in values if isinstance(each, Tensor) and (each.is_floating_point() or each.is_complex())]


def _address(tensor: Tensor) -> int:
    """Identify a tensor, also through the alias in a `state_dict`. An empty shard has no address."""
    return local_of(tensor).data_ptr() or id(tensor)


def _are_equal(copies: Sequence[Copy]) -> bool:
    pairs = ((local_of(parameter), local_of(tensor)) for parameter, tensor in copies)
    return all(torch.equal(own, other.to(own)) for own, other in pairs)


def _is_like_weights(average: _Average) -> bool:
    plain = (Copy(local_of(parameter), local_of(tensor)) for parameter, tensor in average.copies)
    return average.num_updates is not None or likeness(plain).is_copy(may_stray=False)


def _sums(copies: Sequence[Copy]) -> list[float]:
    return [float(local_of(each.tensor).detach().abs().sum()) for each in copies]
