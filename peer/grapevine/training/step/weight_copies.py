"""Lets an optimizer's copies of the weights follow the run. Otherwise its next step would take back what the mixing has written.

copy_search.py finds the copies, copy_gains.py decides how they change, and step_probe.py notices one that the search has missed. A
remainder of Kahan summation is no copy, and stays valid. The optimizers of torch have no copies, and cost nothing here.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from grapevine.training.step.copy_gains import AVERAGE, gain, has_modes, is_evaluating, slope, try_eval
from grapevine.training.step.copy_search import Copy, Likeness, have_other_gradients, likeness, parameters_of, roles_in
from grapevine.training.step.step_probe import StepGuard

#: The optimizers in these modules add no noise, and their steps begin at the parameters.
KNOWN_MODULES: Final = ("torch.optim.", "transformers.optimization")
#: A loaded state is recent if it has this fraction of the model's steps.
RECENT: Final = 0.95
TAKES_BACK: Final = (
    "{}.step() overwrites the weights from a copy that Grapevine can't find, so it would take back all mixing. Keep that copy in "
    "optimizer.state[parameter], with the parameter's shape; or train float32 parameters under torch.autocast, without a copy"
)
OTHER_ORDER: Final = (
    "Grapevine can't tell which of the optimizer's copies belongs to which parameter, because some have equal values; give them to "
    "the optimizer in the order of model.parameters(), or train float32 parameters under torch.autocast"
)
SWAPS: Final = (
    "a schedule-free wrapper replaces the weights while {} steps, so they can't be mixed; use a schedule-free optimizer without a "
    "wrapper, such as AdamWScheduleFree"
)


class Group(Protocol):
    """The processes that hold one model. Only the first one calls `everywhere`, with a method that all have passed to `serve`."""

    def serve(self, *handlers: Callable[..., object]) -> None: ...

    def everywhere[T](self, handler: Callable[..., T], *arguments: object) -> T: ...

    def all_gather[T](self, value: T) -> list[T]: ...


class _OneProcess:
    def serve(self, *handlers: Callable[..., object]) -> None:
        pass

    def everywhere[T](self, handler: Callable[..., T], *arguments: object) -> T:
        return handler(*arguments)

    def all_gather[T](self, value: T) -> list[T]:
        return [value]


@dataclass(slots=True)
class _Watched:
    """What is known about one optimizer. `slopes` has the roles that are copies, each with its `slope`."""

    slopes: dict[str, float] = field(default_factory=dict)
    num_steps: int = 0


class _Follower(NamedTuple):
    """The plain tensors of a parameter and of a copy. `has_history` is whether the copy belongs to an average over the steps."""

    parameter: Tensor
    weights: Tensor
    tensor: Tensor
    gain: float
    has_history: bool
    slope: float


class Target(NamedTuple):
    """A copy towards which `eval()` moves a parameter, by `slope` times their distance.

    It has yet to follow the change of the parameter since `before`, with this `gain`.
    """

    parameter: Tensor
    tensor: Tensor
    slope: float
    before: Tensor | None
    gain: float

    def move(self, weights: Tensor, place: slice) -> None:
        """Do what `eval()` would do to these elements of the flat parameter, in place."""
        target = self.tensor.reshape(-1)[place].to(weights)
        if self.before is not None:
            target = target.add(weights - self.before.reshape(-1)[place].to(weights), alpha=self.gain)
        weights.lerp_(target, self.slope)


class WeightCopies:
    """The copies in some optimizers. All processes of a group call the methods for steps, and the first one the others.

    Args:
        stand_ins: The parameters of the model for which the optimizers train a copy instead. They get the values of these copies.
        local: Returns this process's part of a tensor.
    """

    def __init__(
        self,
        optimizers: Iterable[Any],
        stand_ins: Sequence[Copy] = (),
        local: Callable[[Tensor], Tensor] = lambda tensor: tensor,
    ) -> None:
        self.stand_ins, self._local = stand_ins, local
        self._watched = WeakKeyDictionary({each: _Watched() for each in optimizers if not _is_known(each)})
        self._group: Group = _OneProcess()
        self._before: dict[int, Tensor] = {}  # by the id of the parameter
        self._kept: list[tuple[Tensor, Tensor]] = []
        self._evaluating: list[Any] = []
        self._step: tuple[Any, bool] | None = None
        self._guard = StepGuard(self._tensors_of, lambda counts: self._group.all_gather(counts))
        self._unchecked = [*stand_ins]

    def connect(self, group: Group) -> None:
        self._group = group
        group.serve(self._search_copies, self._remember_weights, self._shift_copies, self._reset_copies)
        group.serve(self._keep_copies, self._restore_copies, self._begin_training_mode, self._end_training_mode)

    # finding

    def search(self, *, tries_eval: bool = False) -> None:
        if self._watched:
            self._group.everywhere(self._search_copies, tries_eval)

    def _search_copies(self, tries_eval: bool) -> None:
        for optimizer in self._watched:
            self._search(optimizer, tries_eval=tries_eval)

    def _search(self, optimizer: Any, *, tries_eval: bool) -> None:
        slopes = self._watched[optimizer].slopes
        roles = {role: [*map(self._plain, copies)] for role, copies in roles_in(optimizer).items()}
        for role, sums in self._add_up({role: likeness(copies) for role, copies in roles.items()}).items():
            if Likeness(*sums).is_copy(may_stray=has_modes(optimizer)):
                slopes.setdefault(role, 0.0)
        if tries_eval and slopes and has_modes(optimizer) and not is_evaluating(optimizer):
            weights = [self._local(each).data for each in parameters_of(optimizer) if each.requires_grad]
            tried = try_eval(optimizer, weights, {role: roles.get(role, ()) for role in slopes})
            slopes |= {role: slope(*sums) or slopes[role] for role, sums in self._add_up(tried).items()}

    def find_targets(self) -> None:
        """Find the copies that explain `eval()` exactly, in one process. The parameters need not belong to the state yet."""
        for optimizer, watched in self._watched.items():
            if has_modes(optimizer) and not is_evaluating(optimizer):
                found = roles_in(optimizer).items()
                roles = {role: each for role, each in found if all(p.shape == c.shape for p, c in each)}
                tried = try_eval(optimizer, [each.data for each in parameters_of(optimizer)], roles)
                watched.slopes |= {role: value for role in tried if (value := slope(*tried[role], min_fit=0.999))}

    def _add_up(self, own: Mapping[str, Sequence[float]]) -> dict[str, list[float]]:
        found = self._group.all_gather(own)
        roles = sorted({role for each in found for role in each})
        return {role: [*map(sum, zip(*(each[role] for each in found if role in each), strict=True))] for role in roles}

    def _plain(self, copy: Copy) -> Copy:
        return Copy(self._local(copy.parameter).data, self._local(copy.tensor).data)

    @property
    def _are_found(self) -> bool:
        return bool(self.stand_ins) or any(each.slopes for each in self._watched.values())

    def by_role(self, *, has_masters: bool = True) -> dict[str, list[Copy]]:
        """Return the copies that have the layout of their parameters, unlike a plain shard. This needs no other process."""
        found: dict[str, list[Copy]] = {}
        for optimizer, role, (parameter, tensor) in self._copies():
            is_master = tensor.itemsize > parameter.itemsize and not (has_modes(optimizer) or AVERAGE.search(role))
            if type(tensor.data) is type(parameter.data) and (has_masters or not is_master):
                found.setdefault(role, []).append(Copy(parameter, tensor))
        return found

    def release(self) -> None:
        """Leave the optimizers alone from now on, because their training has ended."""
        self._watched.clear()
        self._guard.close()

    def _copies(self) -> Iterator[tuple[Any, str, Copy]]:
        """Look the copies up again, because an optimizer may replace its tensors in any step."""
        for optimizer, watched in self._watched.items():
            for role, copies in roles_in(optimizer).items() if watched.slopes else ():
                if role in watched.slopes:
                    yield from ((optimizer, role, each) for each in copies if each.tensor is not each.parameter)

    def _followers(self) -> Iterator[_Follower]:
        """Yield each memory once, also if it has several roles."""
        seen = set[int]()
        for optimizer, role, copy in self._copies():
            (weights, tensor), watched = self._plain(copy), self._watched[optimizer]
            if tensor.shape == weights.shape and tensor.data_ptr() not in seen:
                seen |= {tensor.data_ptr(), weights.data_ptr()}
                count = optimizer.param_groups[0].get("k") if has_modes(optimizer) else None  # it survives a restart
                factor = gain(role, watched.slopes, count if isinstance(count, int) else watched.num_steps)
                if tensor.data_ptr() != weights.data_ptr():
                    has_history = bool(watched.slopes[role] or AVERAGE.search(role))
                    yield _Follower(copy.parameter, weights, tensor, factor, has_history, watched.slopes[role])

    def targets(self) -> list[Target]:
        """Describe `eval()`, for each parameter that it changes. This needs no other process."""
        found = sorted((each for each in self._followers() if each.slope), key=lambda each: abs(each.slope))
        return [
            Target(each.parameter, each.tensor, each.slope, self._before.get(key), each.gain)
            for key, each in {id(each.parameter): each for each in found}.items()
        ]

    # writing

    def _run(self, handler: Callable[..., object], *arguments: object) -> None:
        if self._are_found:
            self._group.everywhere(handler, *arguments)

    @contextmanager
    def in_training_mode(self) -> Iterator[None]:
        """Undo the `eval()` of schedule-free optimizers inside a block. The run mixes the weights at which they take their gradients."""
        if is_needed := any(map(is_evaluating, self._watched)):
            self._group.everywhere(self._begin_training_mode)
        yield
        if is_needed:
            self._group.everywhere(self._end_training_mode)

    def _begin_training_mode(self) -> None:
        self._evaluating = [*filter(is_evaluating, self._watched)]
        for each in self._evaluating:
            each.train()

    def _end_training_mode(self) -> None:
        while self._evaluating:
            self._evaluating.pop().eval()

    @contextmanager
    def following(self) -> Iterator[None]:
        """Let the copies follow the change that a block makes to the parameters."""
        with self.in_training_mode():
            self.remember()
            yield
            self.follow()

    def remember(self) -> None:
        self._run(self._remember_weights)

    def follow(self) -> None:
        """Let the copies follow the change of the parameters since `remember`."""
        self._run(self._shift_copies, False)

    def _remember_weights(self) -> None:
        weights = {id(each.parameter): each.weights for each in self._followers()}
        self._before = {key: each.clone() for key, each in weights.items()}

    def _shift_copies(self, is_borrowed: bool) -> None:
        before, self._before = self._before, {}
        for parameter, weights, tensor, factor, *_ in self._followers() if before else ():
            if (former := before.get(id(parameter))) is not None:
                exact = weights.to(tensor.device, torch.promote_types(weights.dtype, torch.float32))
                tensor.add_(exact - former.to(tensor.device), alpha=1.0 if is_borrowed else factor)
        self._write_model()

    def _write_model(self) -> None:
        for parameter, tensor in map(self._plain, self.stand_ins):
            parameter.copy_(tensor)

    def adopt(self, state_steps: int = 0, model_steps: int = 0, *, is_mixed: bool = True) -> None:
        """Find the copies in a loaded state. A mixed model can be newer than that state, so they are fitted to it."""
        self.search(tries_eval=is_mixed)
        if is_mixed:
            self._run(self._reset_copies, state_steps >= RECENT * model_steps)

    def reset(self) -> None:
        """Set the copies to the weights, because the run has rejected the steps that have led to them."""
        with self.in_training_mode():
            self._run(self._reset_copies, False)

    def _reset_copies(self, keeps_history: bool) -> None:
        for _, weights, tensor, _, has_history, _ in self._followers():
            if not (keeps_history and has_history):  # a master weight that rounds to its parameter stays
                own = weights.to(tensor.device)
                tensor.copy_(tensor.where(tensor.to(own.dtype) == own, own))

    @contextmanager
    def borrowing(self) -> Iterator[None]:
        """Move the copies to the weights that a block loads for an evaluation, until `returning`."""
        with self.in_training_mode():
            self._run(self._keep_copies)
            yield
            self._run(self._shift_copies, True)
            self._run(self._reset_copies, True)

    @contextmanager
    def returning(self) -> Iterator[None]:
        """Restore the copies after a block that restores the weights."""
        with self.in_training_mode():
            yield
            self._run(self._restore_copies)

    def _keep_copies(self) -> None:
        self._kept = [(each.tensor, each.tensor.to("cpu", copy=True)) for each in self._followers()]
        self._remember_weights()

    def _restore_copies(self) -> None:
        while self._kept:
            Tensor.copy_(*self._kept.pop())
        self._write_model()

    # steps

    def before_step(self, optimizer: Any, *, is_mixed: bool) -> str:
        """Call this when the gradients are final. Return why the optimizer can't take part in the run, or "".

        Args:
            is_mixed: Whether the run mixes models, so that a step must not take that back.
        """
        is_repeated = self._step is not None  # the optimizer calls its closure again, or a GradScaler has skipped it
        self._step = optimizer, is_mixed
        if is_repeated:
            self._guard.cancel()
        if not _is_known(optimizer):
            watched = self._watched.setdefault(optimizer, _Watched())
            if is_mixed:
                self._guard.before_step(optimizer, watched.num_steps, is_repeated=is_repeated)
        return self.check_stand_ins()

    def check_stand_ins(self) -> str:
        """Return a problem if their first gradients are not those of their parameters. Call this before an all-reduce replaces them."""
        if not self._unchecked:
            return ""
        gradients, self._unchecked = [(each.grad, other.grad) for each, other in self._unchecked], []
        found = (Copy(a, b) for a, b in gradients if a is not None and b is not None and not a.is_sparse)
        return OTHER_ORDER if any(self._group.all_gather(have_other_gradients(map(self._plain, found)))) else ""

    def _tensors_of(self, parameter: Tensor) -> list[Tensor]:
        copies = (each.tensor for each in self._followers() if each.parameter is parameter and each.gain)
        return [self._local(parameter).data, *copies]

    def after_step(self, *, tries_eval: bool = False) -> str:
        """Return why the optimizer of `before_step` can't take part in the run, or "". `targets` needs `tries_eval`."""
        if self._step is None:
            self._guard.cancel()
            return ""
        (optimizer, is_mixed), self._step = self._step, None
        if (watched := self._watched.get(optimizer)) is None:
            is_wrapped = is_mixed and "z" in next(iter(optimizer.state.values()), ())
            return SWAPS.format(type(optimizer).__name__) if is_wrapped else ""
        watched.num_steps += 1
        takes_back = is_mixed and self._guard.after_step(optimizer)
        if watched.num_steps.bit_count() == 1:  # some optimizers create their copies late
            self._search(optimizer, tries_eval=is_mixed or tries_eval)
        return TAKES_BACK.format(type(optimizer).__name__) if takes_back else ""


def _is_known(optimizer: Any) -> bool:
    return type(optimizer).__module__.startswith(KNOWN_MODULES)
