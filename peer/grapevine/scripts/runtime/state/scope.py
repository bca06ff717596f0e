"""Decides which tensors of the process Grapevine may send and overwrite.

With `grapevine run`, these are all. With `grapevine.join`, they are the models that the user has passed, the parameters that an optimizer
trains in the block, and their followers. A follower is a copy of such a model, or has weights that the block updates, as an EMA does."""

import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from grapevine.checkpoints.tensor_values import address_of
from grapevine.scripts.runtime.global_hooks import BEFORE_STEP, NEW_PARAMETER, hooked
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.state.heap import all_modules, instances_of, outermost_modules
from grapevine.sites.core.checksums import checksum, has_checksum
from grapevine.sites.core.device_copies import overwrite
from grapevine.sites.core.optimizers import parameters_of
from grapevine.system.torch_internals import tensor_leaves, tree_leaves, version_of


class Selection(NamedTuple):
    """The top-level models in the training scope, and a predicate for which of their tensors are in scope."""

    models: list[nn.Module]
    includes: Callable[[Tensor | None], bool]


class _Baseline(NamedTuple):
    """A tensor's fingerprint when it was first seen. Weights need a checksum, because writes to `.data` bypass the version counter."""

    version: int | None
    dtype: torch.dtype
    checksum: int | None


_current: JoinScope | None = None


def join_scope() -> JoinScope | None:
    """Return the scope of the open `grapevine.join` block, or None if the whole process belongs to the training."""
    return _current


def select(trained: Iterable[Tensor], *, with_lazy: bool = False, with_followers: bool = False) -> Selection:
    """Return what belongs to the training of these parameters. `with_lazy` includes models with uninitialized parameters."""
    if _current is None:
        return Selection(outermost_modules(with_lazy=with_lazy), lambda _: True)
    models, includes = _current.select(trained, with_followers=with_followers)
    return Selection([each for each in models if with_lazy or not any(map(is_lazy, each.parameters()))], includes)


class JoinScope:
    """Tracks what belongs to the training in a `grapevine.join` block. It keeps only the passed models alive.

    Attributes:
        has_grown: Whether additional weights have entered the training, which earlier states lack. The reader resets it.
    """

    def __init__(self, models: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> None:
        self.has_grown = False
        self._models = list(models)
        self._optimizers = weakref.WeakSet(optimizers)
        self._baselines = _weak_map()  # of tensors
        self._copies = _weak_map()  # for each parameter of a copy, whether it is older than the block
        self._originals = (
            _weak_map()
        )  # for each borrowed tensor, its own values, the baseline of the received ones, and its group
        self._num_calls = _weak_map()  # of each module, until it is shared
        self._shared = _weak_map()  # the modules whose forward passes may be sharded
        self._new_modules = _weak_map()
        self._weights = weakref.WeakValueDictionary[int, Tensor]()  # of all modules, by the address of their storage
        self._initial = set[int | None]()  # the checksums of the trained models before the first step

    @contextmanager
    def active(self) -> Iterator[None]:
        """Limit Grapevine to this scope inside a `with` block."""
        global _current
        _current = self
        try:
            yield
        finally:
            _current = None

    @contextmanager
    def tracking_followers(self) -> Iterator[None]:
        """Detect followers, such as an EMA, inside a `with` block.

        A peer that catches up must receive them, because it updates its own from stale weights.
        """
        self._record_modules(all_modules(), are_older=True)
        self.record_tensors()
        try:
            with (
                hooked(BEFORE_STEP, self._before_step),
                hooked(NEW_PARAMETER, self._see_module),
                patched(nn.Module, "__setstate__", self._seeing_copy),
            ):
                yield
        finally:
            changed = {
                group for tensor, (_, received, group) in self._originals.items() if _baseline(tensor) != received
            }
            for tensor, (original, _, group) in self._originals.items():
                if group not in changed:
                    overwrite(tensor, original)
            self._originals.clear()

    @contextmanager
    def keeping_results_private(self) -> Iterator[None]:
        """Call `record_results` for the unrelated models inside a `with` block, if the engine does not see forward passes itself."""
        trained = {*map(id, self._trained()), *map(id, self._copies)}
        unrelated = {
            id(each) for each in all_modules() if (own := {*map(id, each.parameters())}) and own.isdisjoint(trained)
        }

        def recording(call: Method) -> Method:
            def new(module: nn.Module, *args: Any, **options: Any) -> Any:
                result = call(module, *args, **options)
                if not torch.compiler.is_compiling() and id(module) in unrelated:
                    arguments = tensor_leaves((args, options))
                    if not any(map(self.is_written, arguments)) and all(
                        map(self.is_unrelated_weight, module.parameters())
                    ):
                        self.record_results((), tree_leaves(result))
                return result

            return new

        with patched(nn.Module, "__call__", recording) if unrelated else nullcontext():
            yield

    def record_tensors(self) -> None:
        """Record the tensors that exist before the training. They stay private unless it changes them."""
        trained = [each for each in self._trained() if _is_dense(each)]
        self._initial.update(_baseline(each).checksum for each in (*trained, *self._passed_buffers()))
        shapes = {each.shape for each in trained}
        for each in instances_of(Tensor):
            if _is_dense(each) and each not in self._baselines:
                self._baselines[each] = _baseline(each, with_checksum=each.shape in shapes or each.is_inference())

    def select(self, trained: Iterable[Tensor], *, with_followers: bool) -> Selection:
        """Return the passed models, then others with trained parameters. A container of a passed model is not selected with it."""
        roots = outermost_modules(with_lazy=True)
        members = {*map(id, trained), *map(id, self._trained())}
        passed = {id(each) for model in self._models for each in model.parameters()}
        whole = [*self._models, *self._shared]

        def unwrap(module: nn.Module) -> Iterator[nn.Module]:
            own = {*map(id, module.parameters())}
            is_trained = own <= members and not own <= passed
            if is_trained or own.isdisjoint(passed) or any(module is each for each in whole):
                yield module
            else:
                for child in module.children():
                    yield from unwrap(child)

        found = {id(each): each for root in (*self._models, *roots) for each in unwrap(root)}
        if with_followers:
            members.update(map(id, self._followers([*roots, *found.values()])))
        members.update(id(each) for model in whole for each in _tensors(model))
        for model in found.values():
            members.update([*map(id, _buffers_of(model, members))])
        models = [each for each in found.values() if not members.isdisjoint(map(id, _tensors(each)))]
        inner = {id(each) for model in models for each in model.modules() if each is not model}
        return Selection([each for each in models if id(each) not in inner], lambda tensor: id(tensor) in members)

    # forward passes

    def shares_call(self, module: nn.Module) -> bool:
        """Count a forward pass, and return whether all parameters of its module belong to the training."""
        if module in self._shared:
            return True
        self._num_calls[module] = count = self._num_calls.get(module, 0) + 1
        missing = {*map(id, module.parameters())}.difference(map(id, self._trained()))
        if missing and count.bit_count() == 1:  # checksums take time, so the intervals double
            followers = list(self._followers([module]))
            missing.difference_update(map(id, followers))
            self.has_grown |= not missing and any(each not in self._copies for each in followers)
        if not missing:
            self._shared[module] = True
        return not missing

    def record_results(self, arguments: Iterable[Any], results: Iterable[Any]) -> None:
        """Keep the results of an unrelated model private, unless its arguments may depend on the training."""
        if not any(isinstance(each, Tensor) and self.is_written(each) for each in arguments):
            for each in filter(_is_dense, results):
                self._baselines[each] = _baseline(each, with_checksum=each.is_inference())

    def has_trained_part(self, module: nn.Module) -> bool:
        return not {*map(id, module.parameters())}.isdisjoint(map(id, self._trained()))

    # tensors

    def is_written(self, tensor: Tensor) -> bool:
        """Return whether the training loop has created or changed a tensor. A view of a weight counts as this weight."""
        if tensor not in self._baselines and (weight := self._weight_of(tensor)) is not None:
            tensor = weight
        return tensor not in self._baselines or self._has_changed(tensor)

    def is_in_module(self, tensor: Tensor) -> bool:
        """Return whether a tensor shares its memory with a parameter or a buffer."""
        return self._weight_of(tensor) is not None

    def is_unrelated_weight(self, tensor: Tensor) -> bool:
        """Return whether a tensor shares its memory with a weight outside the training."""
        weight = self._weight_of(tensor)
        if weight is None or weight in self._copies:
            return False
        related = [*self._trained(), *(each for model in (*self._models, *self._shared) for each in model.buffers())]
        return not (any(weight is each for each in related) or self._has_changed(weight))

    def is_initial_copy(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether tensors outside of modules are an unchanged copy of the weights from before the first step."""
        return not any(map(self.is_written, tensors)) and all(
            each in self._originals or _baseline(each).checksum in self._initial for each in tensors
        )

    def is_untouched_copy(self, tensors: Collection[Tensor]) -> bool:
        """Return whether selected tensors are only a copy from before the training, which the block has not updated so far."""
        trained = {*map(id, self._trained()), *map(id, self._passed_buffers())}
        return not any(
            id(each) in trained or not self._copies.get(each, True) or self.is_written(each) for each in tensors
        )

    def borrow(self, tensor: Tensor, value: Tensor, group: object) -> None:
        """Provisionally overwrite a tensor of an untouched model copy, which may be an EMA.

        The original values are restored if the block updates no tensor of its group.
        """
        if not torch.equal(own := tensor.detach().to("cpu", copy=True), value):
            overwrite(tensor, value)
            self._baselines[tensor] = received = _baseline(tensor)
            self._originals[tensor] = self._originals.get(tensor, (own,))[0], received, group

    def _trained(self) -> list[Tensor]:
        passed = [each for model in self._models for each in model.parameters()]
        return [*passed, *(each for optimizer in self._optimizers for each in parameters_of(optimizer))]

    def _weight_of(self, tensor: Tensor) -> Tensor | None:
        weight = self._weights.get(address := _address(tensor))
        return weight if weight is not None and _address(weight) == address else None  # it may have moved

    def _passed_buffers(self) -> list[Tensor]:
        return [each for model in self._models for each in model.buffers() if _is_dense(each)]

    def _has_changed(self, tensor: Tensor) -> bool:
        before: _Baseline | None = self._baselines.get(tensor)
        if before is None or not _is_dense(tensor):
            return False
        now = _baseline(tensor, with_checksum=before.checksum is not None)
        if now.dtype != before.dtype:  # `half()` does not count as an update
            self._baselines[tensor] = before = now._replace(version=before.version)
        return now != before

    def _followers(self, modules: Iterable[nn.Module]) -> Iterator[Tensor]:
        """Yield the weights that are copied or updated. A forward pass can change buffers, so they count only without parameters."""
        self._record_new_modules()
        trained = {id(each): each for each in self._trained() if _is_dense(each)}
        shapes = {each.shape for each in trained.values()}
        for module in {id(each): each for each in modules}.values():
            if not (parameters := list(module.parameters())):
                yield from filter(self.is_written, module.buffers())
            for each in parameters:
                if id(each) not in trained and _is_dense(each):
                    may_follow = each.shape in shapes or each.grad is not None
                    if each in self._copies or (may_follow and self._has_changed(each)):
                        yield each

    # new modules

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if optimizer not in self._optimizers:
            self.has_grown |= not {*map(id, parameters_of(optimizer))} <= {*map(id, self._trained())}
            self._optimizers.add(optimizer)
        self._record_new_modules()  # after the step, a copy no longer equals its model

    def _see_module(self, module: nn.Module, *_: object) -> None:
        self._new_modules[module] = True

    def _seeing_copy(self, set_state: Method) -> Method:
        def new(module: nn.Module, state: Any) -> None:
            set_state(module, state)
            self._see_module(module)

        return new

    def _record_new_modules(self) -> None:
        if modules := list(self._new_modules):
            self._new_modules.clear()
            self._record_modules(modules, are_older=False)

    def _record_modules(self, modules: Sequence[nn.Module], *, are_older: bool) -> None:
        """Record the weights of modules, and find the copies among them. `are_older` is whether they predate the block."""
        for each in (each for module in modules for each in _tensors(module)):
            if _is_dense(each):
                self._weights[_address(each)] = each
                if each not in self._baselines:
                    self._baselines[each] = _baseline(each)
        sources = [*self._trained(), *self._copies]
        known = {(each.shape, _baseline(each).checksum) for each in sources if _is_dense(each) and has_checksum(each)}
        source_ids = {*map(id, sources)}
        for module in modules:
            own = [each for each in module.parameters() if _is_dense(each)]
            # Newly initialized normalization layers are all equal, so only random or trained values identify a copy.
            if (
                source_ids.isdisjoint(map(id, own))
                and all((each.shape, self._baselines[each].checksum) in known for each in own)
                and any(each.dim() > 1 or _is_varied(each) for each in own)
            ):
                for each in own:
                    self._copies[each] = are_older


def _weak_map() -> Any:
    """Return a dictionary that compares its keys by identity, and does not keep them alive."""
    return WeakIdKeyDictionary()


def _tensors(module: nn.Module) -> list[Tensor]:
    return [*module.parameters(), *module.buffers()]


def _buffers_of(module: nn.Module, members: set[int]) -> Iterator[Tensor]:
    """Yield the buffers of those submodules whose parameters all have these ids."""
    own = {*map(id, module.parameters())}
    if own and own <= members:
        yield from module.buffers()
    elif not own.isdisjoint(members):
        for child in module.children():
            yield from _buffers_of(child, members)


def _address(tensor: Tensor) -> int:
    """Return the address of the storage of a plain and dense tensor, or else 0."""
    return address_of(tensor) if type(tensor) in (Tensor, nn.Parameter) else 0


def _is_dense(tensor: Tensor) -> bool:
    return bool(_address(tensor))


def _is_varied(tensor: Tensor) -> bool:
    values = tensor.detach().flatten()
    return bool((values != values[:1]).any())


def _baseline(tensor: Tensor, *, with_checksum: bool = True) -> _Baseline:
    version = None if tensor.is_inference() else version_of(tensor)
    if not (with_checksum and has_checksum(tensor)):
        return _Baseline(version, tensor.dtype, None)
    return _Baseline(version, tensor.dtype, int(checksum(tensor.detach().resolve_conj().resolve_neg())))
