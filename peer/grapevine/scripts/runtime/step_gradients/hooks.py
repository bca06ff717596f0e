"""Hooks that all-reduce the gradients of an unmodified training script.

Each peer computes the gradient of its shard. Before the script first uses the gradients, they are replaced by the mean over all peers,
weighted by samples. Clipping thus sees the gradient of the global batch, and the optimizer takes the same step on all peers.

The first use is one of torch's clipping functions, `GradScaler.unscale_`, `GradScaler.step`, or the optimizer step. Code that reads `.grad`
earlier sees the local gradient.
"""

import gc
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import LBFGS, Optimizer, SparseAdam
from torch.utils.hooks import RemovableHandle

from grapevine.allreduce.contribution import AllReduceResult, Contribution, Reducer
from grapevine.scripts.runtime.devices.timing import CopyTime
from grapevine.scripts.runtime.global_hooks import AFTER_STEP, BEFORE_STEP, hooked
from grapevine.scripts.runtime.patching import Method, before_clipping, patched
from grapevine.scripts.runtime.recovery.inventory import Trained
from grapevine.scripts.runtime.state.model_buffers import ModelBuffers
from grapevine.scripts.runtime.state.optimizer_state import read_optimizer, restore_optimizer
from grapevine.scripts.runtime.state.training_state import TrainingState, read_state, restore_state
from grapevine.scripts.runtime.step_gradients.agreement import Agreement
from grapevine.scripts.runtime.step_gradients.factors import Factors
from grapevine.scripts.runtime.step_gradients.gradient_vector import GradientVector, one_thread
from grapevine.scripts.runtime.step_gradients.losses import Losses
from grapevine.scripts.runtime.step_gradients.mean_buffers import MeanBuffers
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.step_settings import StepSettings
from grapevine.system.torch_internals import is_traceable_wrapper_subclass
from grapevine.training.devices import accelerators_of

Closure = Callable[[], Any]

#: Optimizers that change the parameters during the backward pass, without a step that torch reports.
IN_BACKWARD: Final = ("Lomo", "AdaLomo")


#: An optimizer that the script dropped is kept alive for this many more steps.
RECENT_STEPS: Final = 4
#: At most this many optimizers can all-reduce their gradients before the first of them steps.
MAX_SUMMED: Final = 64


class _Trained:
    """What `Gradients` stores for each optimizer.

    Attributes:
        number: The optimizer's index in order of creation.
        num_seen: The count of `_Changes` at the last all-reduce.
        is_by_hand: Whether the script assigns the gradients itself, so that no backward hook reports them.
        is_summed: Whether the gradients were all-reduced since the last step.
        is_skipped: Whether this peer must skip the step, because its model already includes it.
        last: The last optimizer to all-reduce before this one's step, if that is a different one.
    """

    def __init__(self, number: int, num_seen: int) -> None:
        self.number = number
        self.num_seen = num_seen
        self.is_by_hand = self.is_summed = False
        self.is_skipped = self.has_stepped = False
        self.may_step = True  # a script can clip the gradients of an optimizer that it never uses
        self.last: _Trained | None = None
        self.settings = StepSettings()
        self.sum_settings: str | None = None
        self.vector: GradientVector | None = None
        self.modules: list[object] = []  # those that own the buffers in the vector
        self.hidden: list[tuple[Tensor, Tensor]] = []  # parameters and their gradients, during a skipped step
        self.handles: list[RemovableHandle] = []

    def prepare_step(self, optimizer: Optimizer, rate_scale: float = 1.0) -> None:
        """Apply the hyperparameters that came with the last all-reduce, or hide the gradients if the step must be skipped.

        Optimizers leave parameters without a gradient unchanged. GradScaler needs the gradients, but has already checked them by now.
        """
        if self.is_skipped:
            self.hidden = [(each, each.grad) for each in parameters_of(optimizer) if each.grad is not None]
            for parameter, _ in self.hidden:
                parameter.grad = None
            return
        if rate_scale != 1:
            self.settings.restore()  # a closure can run several times
        self.settings.apply(optimizer.param_groups, self.sum_settings or "")
        self.settings.scale_rates(optimizer.param_groups, rate_scale)


class _Changes:
    """Counts how often backward passes have changed the gradient of a parameter.

    One count for all optimizers is enough, and it is safer than one for each: a peer whose shard of the batch does not use some model at
    all must still take part in its all-reduce."""

    num = 0

    def __call__(self, _: Tensor) -> None:
        self.num += 1


class Gradients:
    """Replaces the gradients of a script by the mean over all peers.

    Args:
        adder: Performs the all-reduce.
        weight: Returns the number of samples in the gradient. Called once for each all-reduce.
        warn: Called once with a message if sharding can't reproduce the loss of the full batch.
        keeps_own: Returns whether the optimizer gets its local gradient unchanged, which keeps short steps fast. Otherwise `adder` replaces
            it or skips the step. It takes the gradient's weight, a function that returns its kind, and whether this is the last all-reduce
            before the optimizers step.
        on_step: Called with the optimizer after each step, except nested steps and those that GradScaler skips.
        on_refusal: Called with a message when the script creates an optimizer whose gradients can't be all-reduced. All-reduces then stop,
            so the script must compute full batches.
        num_whole: Returns the global batch size of this step, or 0 if unknown.
        num_copies: Returns the number of padding samples in the gradient, in addition to `weight`.

    Attributes:
        copy_time: Times the copies to and from the vectors.
        is_whole_process: Whether all models in this process belong to the training.
        ratio: The compression ratio of `--compress`, or 0.
        factors: The PowerSGD factors of the current all-reduce.
        sums_buffers: Whether float buffers are all-reduced with the gradients.
        skips: Returns whether `adder` will skip the current step without reading its gradient.
        rate_scale: Returns the factor for the learning rates during the current step.
        summing: The optimizer of the last all-reduce.
        agreement: Checks for divergence in each all-reduce, or None.
        loss: The loss of the last global batch as estimated from this peer's shard, or None if unknown.
        whole_loss: The loss of the last global batch, as several values with gradient accumulation.
    """

    def __init__(
        self,
        adder: Reducer,
        weight: Callable[[], float],
        warn: Callable[[str], object] = lambda _: None,
        *,
        keeps_own: Callable[[float, Callable[[], str], bool], bool] = lambda *_: False,
        on_step: Callable[[Optimizer], object] = lambda _: None,
        on_refusal: Callable[[str], object] = lambda _: None,
        num_whole: Callable[[], float] = lambda: 0.0,
        num_copies: Callable[[], int] = lambda: 0,
    ) -> None:
        self._keeps_own, self._on_step, self._on_refusal, self._num_whole = keeps_own, on_step, on_refusal, num_whole
        self.is_whole_process, self.ratio = False, 0.0
        self.factors: Factors | None = None
        self.sums_buffers = True
        self.skips: Callable[[], bool] = lambda: False
        self.rate_scale: Callable[[], float] = lambda: 1.0
        self.summing: Optimizer | None = None
        self.agreement: Agreement | None = None
        self.loss: float | None = None
        self.whole_loss: Sequence[float | Tensor] = ()
        self.refusal: str | None = None
        self.copy_time = CopyTime()
        self._adder = adder
        self._weight, self._num_copies = weight, num_copies
        self._trained: WeakKeyDictionary[Optimizer, _Trained] = WeakKeyDictionary()
        self._scalers: WeakKeyDictionary[GradScaler, None] = WeakKeyDictionary()
        self._num_optimizers = 0
        self._has_new = False  # whether the script has created optimizers since the last garbage collection
        self._changes = _Changes()
        self.losses = Losses(warn)
        # What the last steps have trained, because another peer may need it after the script has dropped it.
        self._recent: deque[tuple[Optimizer, list[object]]] = deque(maxlen=RECENT_STEPS)
        self._buffers = ModelBuffers()
        self._summed: deque[_Trained] = deque(maxlen=MAX_SUMMED)  # all-reduced since all optimizers last stepped
        self._outermost: int | None = None  # the id of the optimizer that takes a step, if steps are nested

    @property
    def optimizers(self) -> list[Optimizer]:
        """All optimizers that the script still uses, in the order of their creation."""
        if self._has_new and len(self._trained) > 1:
            # A new optimizer often replaces an old one, which exists until the next garbage collection. All peers need the same list.
            gc.collect()
            self._has_new = False
        return list(self._trained)

    def forget_dropped(self) -> None:
        """Remove the optimizers that the script has dropped from `optimizers` at once."""
        self._recent.clear()
        self._has_new = True

    def accelerators(self) -> list[torch.device]:
        """Return the accelerators on which the script trains."""
        return accelerators_of(parameter for optimizer in self._trained for parameter in parameters_of(optimizer))

    @property
    def is_in_step(self) -> bool:
        """Whether another optimizer has all-reduced its gradients but not stepped yet. Both all-reduces then count as one step."""
        return len(self._summed) > 1

    @property
    def is_between_steps(self) -> bool:
        """Whether each optimizer has taken its step after its last all-reduce."""
        return not any(trained.is_summed and trained.may_step for trained in self._summed)

    @contextmanager
    def active(self) -> Iterator[None]:
        """All-reduce the gradients of all optimizers that are created in this `with` block, or that were registered before."""
        with ExitStack() as hooks:
            hooks.callback(self._remove_hooks)
            hooks.enter_context(hooked(BEFORE_STEP, self._before_step))
            hooks.enter_context(hooked(AFTER_STEP, self._after_step))
            hooks.enter_context(patched(Optimizer, "__init__", self._registering))
            hooks.enter_context(patched(GradScaler, "__init__", self._registering_scaler))
            hooks.enter_context(patched(GradScaler, "unscale_", self._summing_scaled))
            hooks.enter_context(patched(GradScaler, "step", self._summing_scaled))
            hooks.enter_context(before_clipping(self._before_clipping))
            hooks.enter_context(self.losses.observed())
            yield

    def register(self, optimizer: Optimizer) -> None:
        """Add an optimizer to the list. One that was created before `active` is otherwise added at its first step."""
        self._find(optimizer)

    def state(self) -> TrainingState:
        """Return the parameters, buffers, optimizer states, hyperparameters and GradScaler scales that a joining peer needs.

        Call this between two steps, for instance in `on_step`. The tensors are not copied, so the next step changes them.

        Raises:
            StateError: If the state can't be transferred.
        """
        state = read_state(self.optimizers, list(self._scalers), self._buffers)
        return {**state, "is_trained": self._are_trained()}

    @property
    def trained(self) -> Trained:
        """What `state` covers, so that the inventory leaves it out."""
        optimizers = self.optimizers
        parameters = [each for optimizer in optimizers for each in parameters_of(optimizer)]
        buffers = (each.tensor for each in self._buffers.of(parameters, parameters))
        return Trained(optimizers, buffers=[each for each in buffers if each is not None])

    def vector_of(self, optimizer: Optimizer) -> GradientVector:
        """Return the vector of an optimizer's last all-reduce."""
        vector = self._trained[optimizer].vector
        assert vector is not None
        return vector

    @property
    def has_scaler(self) -> bool:
        return any(each.is_enabled() for each in self._scalers)

    @property
    def loss_scale(self) -> float:
        """The smallest scale of any GradScaler, or 1. Reading it synchronizes with the device."""
        return min((each.get_scale() for each in self._scalers), default=1.0)

    def find_opaque(self) -> str | None:
        """Return the class name of an optimizer that must take its steps with local gradients under gossip, or None."""
        return next((type(each).__name__ for each in self.optimizers if isinstance(each, LBFGS)), None)

    @property
    def is_opaque(self) -> bool:
        """Whether the current optimizer must step with local gradients under gossip."""
        return isinstance(self.summing, LBFGS)

    def shareable_optimizers(self) -> list[Optimizer]:
        """Return the optimizers whose state may be sent to other peers."""
        return self.optimizers

    def moments(self) -> TrainingState:
        """Return the per-parameter state of all optimizers, such as Adam's moments. Raises StateError."""
        return {str(self._trained[each].number): read_optimizer(each)["states"] for each in self.optimizers}

    def restore_moments(self, moments: TrainingState) -> None:
        with torch.no_grad():
            for each in self.optimizers:
                restore_optimizer(each, {"settings": [], "states": moments.get(str(self._trained[each].number), [])})

    def restore(self, state: TrainingState, *, skips: bool = True) -> None:
        """Load the state of another peer into the objects of the script. Raises StateError if the models or optimizers differ.

        Args:
            skips: Whether the state already includes the current step, which the optimizers then skip.
        """
        restore_state(state, self.optimizers, list(self._scalers), self._buffers)
        if not skips:
            return
        parameters = [parameter for optimizer in self.optimizers for parameter in parameters_of(optimizer)]
        for parameter, own, wanted in zip(parameters, self._are_trained(), state["is_trained"], strict=True):
            if own != wanted:
                parameter.requires_grad_(wanted)
        self.whole_loss = ()
        for trained in self._summed:  # the state already includes their pending steps
            trained.is_skipped = trained.is_summed
        for trained in self._trained.values():
            if trained.vector is not None:
                trained.vector.buffers.keep()

    def restore_weights(self, state: TrainingState) -> None:
        """Load only the parameters and buffers of a later state, for a script that skips the steps before it. Raises StateError."""
        optimizers = [each | {"states": [], "settings": []} for each in state["optimizers"]]
        self.restore(
            state | {"optimizers": optimizers, "schedulers": [], "scalers": [], "is_trained": self._are_trained()}
        )

    def _are_trained(self) -> list[bool]:
        """Return for each parameter whether the last step of its optimizer has trained it. Between these steps, a GAN freezes it."""
        found: list[bool] = []
        for optimizer in self.optimizers:
            vector = self._trained[optimizer].vector
            trained = {*map(id, _trainable(optimizer) if vector is None else vector.parameters)}
            found += [id(parameter) in trained for parameter in parameters_of(optimizer)]
        return found

    # hooks

    def _registering(self, make: Method) -> Method:
        @wraps(make)
        def new(optimizer: Optimizer, *args: Any, **options: Any) -> None:
            make(optimizer, *args, **options)
            self.register(optimizer)

        return new

    def _registering_scaler(self, make: Method) -> Method:
        @wraps(make)
        def new(scaler: GradScaler, *args: Any, **options: Any) -> None:
            make(scaler, *args, **options)
            self._scalers[scaler] = None

        return new

    def _summing_scaled(self, method: Method) -> Method:
        """Return a new version of `GradScaler.unscale_` or `GradScaler.step` that all-reduces the gradients first."""

        @wraps(method)
        def new(scaler: GradScaler, optimizer: Optimizer, *args: Any, **options: Any) -> Any:
            if scaler.is_enabled():
                self._scalers.setdefault(scaler)
                self._add_up_if_new(optimizer, self._find(optimizer), scaler.get_scale)
            return method(scaler, optimizer, *args, **options)

        return new

    def _before_clipping(self, tensors: Sequence[Tensor]) -> None:
        used = {id(tensor) for tensor in tensors}
        clipped = [o for o in self.optimizers if any(id(p) in used or id(p.grad) in used for p in parameters_of(o))]
        for optimizer in clipped:  # no reference to the others, for `forget_dropped`
            self._add_up_if_new(optimizer, self._trained[optimizer])

    def _before_step(self, optimizer: Optimizer, args: Any, options: Any) -> Any:
        """All-reduce the gradients before a step. If the step calls a closure, which runs the backward pass, do so after each call."""
        trained = self._find(optimizer)
        if self._outermost is None:
            self._outermost = id(optimizer)
        if callable(closure := options.get("closure")):
            return args, {**options, "closure": self._summing_closure(optimizer, trained, closure)}
        if len(args) > 1 and callable(args[1]):
            return (args[0], self._summing_closure(optimizer, trained, args[1]), *args[2:]), options
        self._add_up_if_new(optimizer, trained, is_step=True)
        self._prepare_step(optimizer, trained)
        return None

    def _prepare_step(self, optimizer: Optimizer, trained: _Trained) -> None:
        is_outermost = self._outermost == id(optimizer)  # a wrapper shares its groups with the inner optimizer
        trained.prepare_step(optimizer, self.rate_scale() if is_outermost else 1.0)

    def _summing_closure(self, optimizer: Optimizer, trained: _Trained, closure: Closure) -> Closure:
        def new() -> Any:
            loss = closure()
            # LBFGS also needs the mean loss, even if clipping in the closure already all-reduced the gradients.
            is_needed = isinstance(optimizer, LBFGS)
            mean = self._add_up_if_new(optimizer, trained, loss=loss, is_step=True, is_needed=is_needed)
            self._prepare_step(optimizer, trained)
            return mean

        return new

    def _after_step(self, optimizer: Optimizer, _args: Any, _options: Any) -> None:
        self._end_step(optimizer)
        if self._outermost == id(optimizer):
            self._outermost = None
            # A fused optimizer gets this attribute from GradScaler and skips the step itself.
            if not getattr(optimizer, "found_inf", False):
                self._on_step(optimizer)

    def _end_step(self, optimizer: Optimizer) -> None:
        trained = self._trained[optimizer]
        self._recent.append((optimizer, trained.modules))
        self.losses.end_step(trained.number)
        trained.settings.restore()
        while trained.hidden:  # the script may read them after the step
            parameter, gradient = trained.hidden.pop()
            parameter.grad = gradient
        trained.sum_settings = None
        trained.is_summed = trained.is_skipped = False
        trained.has_stepped = trained.may_step = True
        if self._summed and self.is_between_steps:
            *others, last = self._summed
            last.last = None
            for other in others:
                other.last = last
            self._summed.clear()

    # all-reduces

    def _find(self, optimizer: Optimizer) -> _Trained:
        """Return what is stored for an optimizer. Add it to the list if it is new."""
        trained = self._trained.get(optimizer)
        if trained is None:
            trained = self._trained[optimizer] = _Trained(self._num_optimizers, self._changes.num)
            self._num_optimizers += 1
            self._has_new = True
            self.losses.read_next_graphs(trained.number)
            self._watch(trained, _trainable(optimizer))
            if self.refusal is None and (message := reason_to_refuse(optimizer)) is not None:
                self.refusal = message
                self._on_refusal(message)
        return trained

    def _add_up_if_new(
        self,
        optimizer: Optimizer,
        trained: _Trained,
        scale: Callable[[], float] = lambda: 1.0,
        loss: Any = None,
        *,
        is_step: bool = False,
        is_needed: bool = False,
    ) -> Any:
        """All-reduce the gradients if they changed since the last all-reduce. Return the loss, averaged if an all-reduce ran.

        Args:
            scale: Returns the GradScaler's loss scale.
            is_step: Whether the optimizer step follows immediately.
            is_needed: All-reduce even if nothing changed.
        """
        is_by_backward, vector = trained.num_seen != self._changes.num, trained.vector
        # A step without other peers does not use the vector, so skip the check for changed parameters.
        if vector is None or not (is_step and is_by_backward and (self.losses.is_idle or self.losses.is_local)):
            if self.refusal is not None or not (parameters := _trainable(optimizer)):
                return loss
            vector = self._vector(optimizer, trained, parameters)
        if is_by_backward or is_needed or self._is_set_by_hand(trained, vector, is_step):
            trained.is_by_hand = not (is_by_backward or is_needed)
            trained.num_seen = self._changes.num
            if trained in self._summed:  # an optimizer has taken no step, for instance because of GradScaler
                self._summed.clear()
            trained.may_step = trained.has_stepped or not trained.is_summed
            self._summed.append(trained)
            trained.is_summed, trained.is_skipped = True, False
            weight, self.summing = self._weight(), optimizer
            if self._keeps_own(weight, lambda: self._kind(optimizer, trained), trained.last is None):
                self._weigh_locally(optimizer, trained, weight)
                vector.mark()
                return loss
            vector = self._vector(optimizer, trained, _trainable(optimizer))
            mean = self._add_up(optimizer, trained, vector, weight, scale, _number(loss))
            return _with_value(loss, mean)
        return loss

    def _weigh_locally(self, optimizer: Optimizer, trained: _Trained, samples: float) -> None:
        """Scale the gradients and the loss of a shard to estimates for the global batch, without an all-reduce."""
        parameters = [] if self.losses.is_idle else parameters_of(optimizer)
        computed = samples and samples + self._num_copies()
        printed, (factor, _, relative) = self.losses.take(computed, self._num_whole(), trained.number, parameters)
        self.whole_loss = printed
        if factor != 1:
            self.whole_loss = [printed[0].mul_(factor)] if len(printed) == 1 else [each * factor for each in printed]
        if factor * relative != 1:
            for gradient in (each.grad for each in parameters if each.grad is not None):
                if relative:
                    gradient.mul_(factor * relative)
                else:  # a mean of no tokens is NaN
                    gradient.zero_()

    def _is_set_by_hand(self, trained: _Trained, vector: GradientVector, is_step: bool) -> bool:
        return (is_step and trained.is_by_hand and not trained.is_summed) or vector.has_other_gradients()

    def _add_up(
        self,
        optimizer: Optimizer,
        trained: _Trained,
        vector: GradientVector,
        weight: float,
        scale: Callable[[], float],
        loss: float | None,
    ) -> float | None:
        """Replace the gradients and the last loss by their means over all peers. Return that loss, or None if unknown."""
        computed = weight and weight + self._num_copies()
        printed, weighting = self.losses.take(computed, self._num_whole(), trained.number, vector.parameters)
        factor, density, relative = weighting
        if loss is None and printed:
            loss = sum(map(float, printed))
        self.loss = None if loss is None else loss * factor if weight and density else 0.0
        factor *= relative / scale()
        with self.copy_time.measured(vector.parameters), one_thread(vector.vector):
            present, is_finite = vector.write(factor, density, self.loss or 0.0, is_skipped=self.skips())
        if self.agreement is not None:
            self.agreement.write(vector.marks, vector.parameters)
        contribution = Contribution(
            kind=self._kind(optimizer, trained),
            weight=weight,
            present=present,
            is_finite=is_finite,
            settings=trained.settings.read(optimizer.param_groups),
            num_exact=vector.num_exact,
            last_kind="" if trained.last is None else str(trained.last.number),
            shapes=() if vector.factors is None else vector.real_shapes,
        )
        total = self._exchange(vector, contribution)
        if self.agreement is not None and total.weight:
            self.agreement.compare(vector.marks)
        trained.sum_settings = total.settings
        trained.is_skipped = not total.weight
        if trained.is_skipped:
            vector.buffers.reset()
        # The scale may have changed, if the state of another peer was restored.
        with self.copy_time.measured(), one_thread(vector.vector):
            mean = vector.read(total.present, total.is_finite, scale())
        if loss is None:
            return None
        if total.weight and total.is_finite:
            self.whole_loss = [mean]
            if len(printed) == 1:
                printed[0].fill_(mean)
        return mean

    def _exchange(self, vector: GradientVector, contribution: Contribution) -> AllReduceResult:
        if (factors := vector.factors) is None:
            return self._adder.all_reduce(vector.vector, contribution)
        with self.copy_time.measured():
            factors.write(vector.vector, vector.tail, contribution.weight)
        self.factors = factors
        total, self.factors = self._adder.all_reduce(factors.vector, contribution), None
        with self.copy_time.measured():
            factors.read()
        return total

    def _kind(self, optimizer: Optimizer, trained: _Trained) -> str:
        return f"{trained.number}-{self._vector(optimizer, trained, _trainable(optimizer)).kind}"

    def _vector(self, optimizer: Optimizer, trained: _Trained, parameters: list[Tensor]) -> GradientVector:
        """Return the vector of this optimizer. Make a new one if its parameters have changed, for instance because some were frozen."""
        if trained.vector is None or not trained.vector.fits(parameters):
            self._watch(trained, parameters)
            everything = [p for other in self.optimizers for p in parameters_of(other)]
            buffers = self._buffers.of(parameters_of(optimizer), everything)
            trained.modules = [buffer.module() for buffer in buffers]
            buffers = buffers if self.sums_buffers else []
            means = MeanBuffers(buffers, self._buffers.changing, trained.vector.buffers if trained.vector else None)
            # LBFGS estimates the curvature from differences of gradients, so it needs exact ones.
            ratio = 0.0 if isinstance(optimizer, LBFGS) else self.ratio
            trained.vector = GradientVector(parameters, means, self._adder, isinstance(optimizer, SparseAdam), ratio)
        return trained.vector

    def _watch(self, trained: _Trained, parameters: list[Tensor]) -> None:
        """Count changes of the gradients of these parameters."""
        for handle in trained.handles:
            handle.remove()
        hook = self._changes
        trained.handles = [p.register_post_accumulate_grad_hook(hook) for p in parameters if p.is_leaf]  # type: ignore[no-untyped-call]

    def _remove_hooks(self) -> None:
        for trained in self._trained.values():
            self._watch(trained, [])


def reason_to_refuse(optimizer: Optimizer) -> str | None:
    """Return why this optimizer's gradients can't be all-reduced and how to fix it, or None if they can."""
    name = type(optimizer).__name__
    parameters = _trainable(optimizer)
    if name in IN_BACKWARD:
        return f"{name} changes the model during the backward pass, before gradients can be all-reduced; use AdamW or Adafactor"
    for parameter in parameters:
        if is_traceable_wrapper_subclass(parameter):
            kind = type(parameter).__name__
            return (
                f"the parameters are of the type {kind}, whose gradients can't be all-reduced; train ordinary tensors"
            )
    if isinstance(optimizer, LBFGS) and any(p.dtype in (torch.float64, torch.complex128) for p in parameters):
        return "LBFGS with float64 needs more precision than the float32 gradients that the peers exchange; use float32 or Adam"
    return None


def _trainable(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad and p.numel()]


def _number(loss: Any) -> float | None:
    """Return the loss as a number, or None if it is not a single one."""
    if isinstance(loss, Tensor):
        return float(loss.detach()) if loss.numel() == 1 else None
    return float(loss) if isinstance(loss, (int, float)) else None


def _with_value(loss: Any, value: float | None) -> Any:
    """Return a number in the type of the script's loss. A loss that is not a single number stays as it is."""
    if isinstance(loss, Tensor) and loss.numel() == 1 and value is not None:
        return torch.full_like(loss, value, requires_grad=False)
    return value if isinstance(loss, (int, float)) else loss
