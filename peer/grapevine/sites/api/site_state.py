"""Adds the objects of `grapevine.register_state` to the state that a site saves and loads.

The state has the values of rank 0, and each DTensor whole. So it fits any layout.
"""

import json
import re
from collections.abc import Callable, Hashable, Mapping, MutableMapping
from functools import cache, partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from grapevine.checkpoints.encoding import Unsupported, decode, encode
from grapevine.checkpoints.registered import Stateful, active_registry
from grapevine.checkpoints.snapshot import Tree
from grapevine.checkpoints.state_files import StateWriter
from grapevine.checkpoints.tensor_values import dense, is_plain
from grapevine.sites.api.group_transfers import GroupTransfers
from grapevine.sites.api.optimizer_states import OptimizerStates
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import WRAPPERS, Replica, refusal
from grapevine.sites.api.shards import boxes_of, is_sharded, local_of, view_of
from grapevine.sites.channel.gossip import REGISTERED, SCHEDULED
from grapevine.sites.core.optimizers import StateError
from grapevine.sites.core.saved_state import or_none
from grapevine.system.own_process import print_warning

#: What DDP and `AveragedModel` add to the name of a weight.
MODULE: Final = re.compile(r"\.module(?=\.)")


class _Saved(NamedTuple):
    """The result of `state_dict`, as JSON that refers to the tensors by their indices."""

    text: str
    tensors: list[Tensor]


class SiteState(OptimizerStates):
    """All ranks create this object, and rank 0 reads and loads it inside `Ranks.lead`. The constructor raises ClusterError.

    Attributes:
        transfers: Moves the tensors of the replica, and the shards of the registered objects.
        read_scheduled: Returns the positions of the schedulers, as in `LoopProgress`.
        scheduled: Those in the loaded state. Only rank 0 has them.
    """

    def __init__(self, replica: Replica, ranks: Ranks) -> None:
        self._shards: dict[Hashable, Tensor] = {}
        self.transfers = GroupTransfers(ranks, lambda: replica.tensors() | self._shards, replica.before_write)
        super().__init__(replica, ranks, self.transfers)
        self._registry, self._device = active_registry(), local_of(replica.parameters[0]).device
        self._waiting: dict[str, _Saved] = {}  # loaded states whose objects are not registered yet
        self._known: set[str] | None = None  # the names that need no warning, once a state has been loaded
        self._warn_once = cache(self._warn)
        self.read_scheduled: Callable[[], tuple[int, ...]] = tuple
        self.scheduled: tuple[int, ...] = ()
        ranks.serve(self._find_shards, self._receive_states)
        problems = [self._problem(name, each) for name, each in self._registry.objects.items()]
        if problem := next((each for found in ranks.all_gather(problems) for each in found if each), ""):
            raise refusal(problem)
        self._registry.watchers.append(self._on_register)

    def close(self) -> None:
        self._registry.watchers.remove(self._on_register)
        self._waiting, self._shards = {}, {}

    @property
    def has_objects(self) -> bool:
        return bool(self._registry.objects)

    def _on_register(self, name: str, obj: Stateful) -> None:
        if problem := self._problem(name, obj):
            raise refusal(problem)
        self._load_object(name, obj)

    def _problem(self, name: str, obj: Stateful) -> str:
        try:
            self._encode(name, obj)
        except StateError as error:
            return str(error)
        return ""

    # saving

    def read(self, writer: StateWriter) -> Tree:
        optimizers = or_none(partial(super().read, writer)) or {}
        if scheduled := self.read_scheduled():
            optimizers |= {SCHEDULED: [*scheduled]}
        states = dict(self._waiting)
        for name, obj in self._registry.objects.items():
            try:
                states[name] = self._gathered(name, obj, writer)
            except StateError as error:
                self._warn_once(f"checkpoints and late sites lack a registered object: {error}")
        return optimizers | {REGISTERED: [[name, *each] for name, each in states.items()]} if states else optimizers

    def _gathered(self, name: str, obj: Stateful, writer: StateWriter) -> _Saved:
        """Return the state of an object. Its shards are gathered one tensor at a time, while it is written. Raises StateError."""
        text, tensors = self._encode(name, obj)
        if any(map(is_sharded, tensors)) and not self._ranks.everywhere(self._find_shards, name):
            raise StateError(f"the state of {name!r} is sharded, so all ranks must register it")
        whole = [
            writer.deferred(each, partial(self.transfers.whole, self._shards[REGISTERED, name, number]))
            if is_sharded(each)
            else each
            for number, each in enumerate(tensors)
        ]
        return _Saved(text, whole)

    def _find_shards(self, name: str) -> bool:
        """Let the transfers find the DTensors of an object. Return whether all ranks have the same ones."""
        try:
            tensors = self._encode(name, self._registry.objects[name]).tensors
        except KeyError, StateError:
            tensors = []
        shards = {(REGISTERED, name, number): each for number, each in enumerate(tensors) if is_sharded(each)}
        self._shards.update(shards.items())
        found = self._ranks.all_gather({key: (each.shape, each.dtype) for key, each in shards.items()})
        return all(each == found[0] for each in found)

    def _encode(self, name: str, obj: Stateful) -> _Saved:
        """Return the state of an object, with its own tensors. This needs no other rank. Raises StateError."""
        tensors: list[Tensor] = []

        def store(tensor: Tensor) -> list[Any]:
            tensors.append(tensor)
            return [len(tensors) - 1, [*tensor.shape]]

        try:
            return _Saved(json.dumps(encode(obj.state_dict(), store, self._storable)), tensors)
        except Unsupported as error:
            raise StateError(f"the state of {name!r} can't be saved, because it contains {error}") from None
        except Exception as error:
            raise StateError(f"state_dict() of the registered object {name!r} failed: {error!r}") from error

    def _storable(self, tensor: Tensor) -> Tensor | None:
        if not is_sharded(tensor):
            return dense(tensor)
        try:
            boxes_of(tensor, self._ranks.size)
        except ValueError as error:
            raise Unsupported(f"a DTensor that can't be gathered: {error}") from None
        return tensor.detach() if is_plain(local_of(tensor)) and not tensor.is_complex() else None

    # loading

    def restore(self, state: Tree) -> None:
        super().restore(state)
        try:
            self.scheduled = tuple(map(int, state.get(SCHEDULED, ())))
            states = {name: _Saved(text, [*tensors]) for name, text, tensors in state.get(REGISTERED, ())}
            outlines = {
                name: (text, [(each.shape, each.dtype) for each in tensors]) for name, (text, tensors) in states.items()
            }
        except TypeError, AttributeError, ValueError:
            print_warning("the saved state of the registered objects is invalid, so they keep their values")
            return
        with self._ranks.asking(self._receive_states, outlines):
            for tensor in (tensor for each in states.values() for tensor in each.tensors):
                self._broadcast(tensor)
            self._adopt(states)

    def _receive_states(self, outlines: Mapping[str, tuple[str, list[tuple[torch.Size, torch.dtype]]]]) -> None:
        states = {
            name: _Saved(text, [self._broadcast(torch.empty(size, dtype=kind, device="cpu")) for size, kind in tensors])
            for name, (text, tensors) in outlines.items()
        }
        self._adopt(states)

    def _broadcast(self, tensor: Tensor) -> Tensor:
        if self._ranks.size > 1 and tensor.numel():
            self._ranks.broadcast(tensor.view(-1))
        return tensor

    def _adopt(self, states: dict[str, _Saved]) -> None:
        self._waiting, self._known = states, {*states}
        for name, obj in [*self._registry.objects.items()]:
            self._load_object(name, obj)

    def _load_object(self, name: str, obj: Stateful) -> None:
        """Give an object its loaded state, if there is one. This needs no other rank."""
        if self._known is not None and name not in self._known:
            self._known.add(name)
            self._warn(f"the saved state has nothing for {name!r}, so it keeps its current value")
        if (saved := self._waiting.pop(name, None)) is None:
            return
        try:
            has_shards = any(map(is_sharded, self._encode(name, obj).tensors))
            state = decode(json.loads(saved.text), saved.tensors, torch.device("cpu") if has_shards else self._device)
            obj.load_state_dict(self._laid_out(state, obj.state_dict()))
        except Exception as error:  # the state may come from a site with another script
            self._warn(f"the saved state of {name!r} could not be restored: {error!r}")

    def _laid_out(self, saved: Any, live: Any) -> Any:
        """Return a whole state with the shards and the names that the live one has at the same places."""
        if is_sharded(live) and isinstance(saved, Tensor) and saved.shape == live.shape:
            shard = torch.empty_like(live)
            local_of(shard).copy_(view_of(saved, boxes_of(live, self._ranks.size)[self._ranks.rank]))
            return shard
        if isinstance(saved, MutableMapping) and isinstance(live, Mapping):
            names = {_without_wrappers(key): key for key in live}
            items = [(k if k in live else names.get(_without_wrappers(k), k), each) for k, each in saved.items()]
            if len(dict(items)) < len(saved):
                items = [*saved.items()]
            saved.clear()
            for key, each in items:
                saved[key] = self._laid_out(each, live.get(key))
        elif type(saved) in (list, tuple) and isinstance(live, list | tuple) and len(saved) == len(live):
            return type(saved)(map(self._laid_out, saved, live, strict=True))
        return saved

    def _warn(self, message: str) -> None:
        if not self._ranks.rank:
            print_warning(message)


def _without_wrappers(key: object) -> object:
    return MODULE.sub("", WRAPPERS.sub("", f".{key}")) if isinstance(key, str) else key
