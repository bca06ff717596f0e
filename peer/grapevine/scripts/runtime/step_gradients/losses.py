"""Observes the losses from which a script computes its gradients.

A peer computes the loss of its shard. The final operations of the loss determine the shard's weight: a mean over samples is weighted by
samples, a mean over tokens by tokens, and sums are added. A mean times the batch size, as in YOLO, is a sum. Any loss for
which this weight is unproven or inexact gets a warning.

After the optimizer step, the loss value is replaced by that of the global batch. Most scripts therefore print the same loss as on a single
machine, and all peers see the same value.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.step_gradients.loss_coupling import CouplingCheck, Graph, read_graph
from grapevine.scripts.runtime.step_gradients.loss_reduction import Problem, Reduction, ReductionInference
from grapevine.scripts.runtime.step_gradients.loss_statistics import Constant, StatisticsCheck, read_constants
from grapevine.scripts.runtime.step_gradients.loss_terms import MAX_OPERATIONS, Term, terms_of
from grapevine.scripts.system.torch_internals import NOT_INLINED, is_view
from grapevine.training.torch_internals import backward_pass_id

MIXED: Final = (
    "the loss is neither a mean nor a sum over the batch, for instance because it adds one to the other, so the result differs from that "
    "of one machine; divide each sum over samples once by their number, or use --whole-batches"
)
AMBIGUOUS: Final = (
    "can't tell whether the loss is a mean or a sum over the batch, so it is treated as a {}. A wrong choice scales the gradients; "
    "pass --loss-reduction mean or --loss-reduction sum on all hosts. For a mean over tokens, write `/ num_tokens` instead"
)
COMPARING: Final = (
    "the loss compares the samples of a batch with each other, or is a nonlinear function of their sum, but each peer has only a shard "
    "of the batch, so the result differs from that of one machine; use --whole-batches"
)
STATISTIC: Final = (
    "the loss seems to use a statistic of its batch, such as normalized advantages, class frequencies or mined samples. Each peer computes "
    "it from its shard, so the result differs from that of one machine; use --whole-batches"
)
DENOMINATORS: Final = (
    "the terms or micro-batches of the loss average over different numbers of tokens or targets, and each peer counts only those of its "
    "shard, so the result differs from that of one machine; divide all of them by the same count, or use --whole-batches"
)
PADDED: Final = (
    "the loss is divided by the padded length of its batch, but each peer pads only its shard, so the result differs from that of one "
    "machine; divide by the number of tokens, pad to a fixed length, or use --whole-batches"
)
INEXACT: Final = {Problem.MIXED: MIXED, Problem.DENOMINATORS: DENOMINATORS, Problem.PADDED: PADDED}
#: A problem that is inferred from changing numbers must last this long. The short last step of an epoch changes them twice.
LASTING_STEPS: Final = 3
#: The density of the other shards is estimated from about this many steps.
DENSITY_STEPS: Final = 50
#: At most this many backward passes of a step are checked for coupled samples.
MAX_GRAPHS: Final = 3
#: A backward pass does not show its optimizer. So graphs are read until that optimizer steps, or others have taken this many steps.
MAX_WAIT: Final = 10


class Weighting(NamedTuple):
    """How a shard's gradient contributes to that of the global batch.

    Attributes:
        factor: Scales it, and the loss, to an estimate for the global batch.
        density: The weight of each sample, for instance the mean number of tokens.
        relative_density: Also scales the gradient. It replaces `density` if the peers average only their models.
    """

    factor: float = 1.0
    density: float = 1.0
    relative_density: float = 1.0


class _History:
    """What the earlier steps of one optimizer have shown."""

    def __init__(self) -> None:
        self.inference, self.coupling, self.statistics = ReductionInference(), CouplingCheck(), StatisticsCheck()
        self.was_sum: bool | None = None  # in the first sharded step
        self.problems: list[set[Problem]] = []  # of the last sharded steps
        self.earlier_problems: set[Problem] = set()
        self._density, self._num_steps = 0.0, 0

    def relative_density(self, density: float, fraction: float) -> float:
        """Return a shard's density over that of the global batch, assuming that the other shards have the usual density."""
        self._num_steps = min(self._num_steps + 1, DENSITY_STEPS)
        self._density += (density - self._density) / self._num_steps
        return density and density / (self._density + fraction * (density - self._density))


class Losses:
    """Records and analyzes the script's losses.

    Args:
        warn: Called once with a message if sharding can't reproduce the loss of the full batch.

    Attributes:
        is_idle: Whether this peer computes the next batch in full, so that the type of reduction does not matter.
        is_local: Whether the peers average their models instead of their gradients.
        declared_reduction: The value of `--loss-reduction`, or None to infer it.
        num_batches: Returns the number of batches in the current step. 0 means one for each backward pass.
    """

    def __init__(self, warn: Callable[[str], object]) -> None:
        self.is_idle = self.is_local = False
        self.declared_reduction: str | None = None
        self.num_batches: Callable[[], int] = lambda: 0
        self._warn = warn
        self._warnings: set[str] = set()
        self._values: list[Tensor | None] = []  # of the backward passes since the last call of `take`
        self._terms: list[list[Term]] = []
        self._graphs: list[Graph] = []
        self._constants: list[Constant] = []
        self._constant_steps = 0  # for how many more steps they are read
        self._histories: dict[int, _History] = defaultdict(_History)  # by the optimizer
        self._waiting = {self._histories[0]: MAX_WAIT}  # those that need graphs, with the steps that they still wait
        self._last: Weighting | None = None
        self._weighted: list[Sequence[Tensor]] = []  # the parameters to which the last weighting was applied
        self._stepped: set[int] = set()  # the optimizers that have stepped since then
        self._scaled: tuple[Any, Any] = (None, None)  # the last result of GradScaler, and the loss from which it comes

    def take(
        self, samples: float, whole: float, optimizer: int = 0, parameters: Sequence[Tensor] = ()
    ) -> tuple[list[Tensor], Weighting]:
        """Return the values of the losses since the last call, and their weighting. The script sees changes to the values.

        Args:
            samples: The size of this peer's shard.
            whole: The global batch size, or 0 if the batch was not sharded.
            optimizer: The optimizer's index.
            parameters: Those whose gradients the caller weights.
        """
        values, losses, graphs, constants = self._values, self._terms, self._graphs, self._constants
        self._values, self._terms, self._graphs, self._constants = [], [], [], []
        self._constant_steps -= 1
        if not values and self._last is not None and optimizer not in self._stepped:
            # One backward pass can serve several optimizers. A wrapper shares its parameters with the inner optimizer.
            weighted = {id(each) for group in self._weighted for each in group}
            self._weighted.append(parameters)
            return [], self._last if weighted.isdisjoint(map(id, parameters)) else Weighting()
        self._last, self._weighted, self._stepped = Weighting(), [parameters], set()
        if samples and (losses or not (values or self.is_idle)):
            self._last = self._weigh(
                self._histories[optimizer], losses or [[Term()]], graphs, constants, samples, whole or samples
            )
        known = [value for value in values if value is not None]
        return known if len(known) == len(values) else [], self._last

    def end_step(self, optimizer: int) -> None:
        """Record a step. The optimizer's next gradient does not come from the losses so far."""
        self._stepped.add(optimizer)

    def read_next_graphs(self, optimizer: int) -> None:
        """Check the next step of an optimizer for coupled samples."""
        self._waiting[self._histories[optimizer]] = MAX_WAIT

    def _weigh(
        self,
        history: _History,
        losses: list[list[Term]],
        graphs: list[Graph],
        constants: list[Constant],
        samples: float,
        whole: float,
    ) -> Weighting:
        num_batches = self.num_batches() or len(losses)
        inferred = history.inference.infer(losses, samples, num_batches)
        self._waiting = {each: left - 1 for each, left in self._waiting.items() if left and each is not history}
        for index, terms in enumerate(losses[: 1 if len(losses) > MAX_GRAPHS else None]):
            form = index, frozenset(term.form for term in terms)
            graph = graphs[index] if index < len(graphs) else None
            history.coupling.record(form, graph, samples / num_batches, is_sharded=samples < whole)
            if history.coupling.needs_graph:
                self._waiting[history] = MAX_WAIT
        if samples < whole:
            if history.statistics.needs_constants:
                history.statistics.record(constants, samples / num_batches)
                self._constant_steps = MAX_WAIT
            self._check(inferred, history)
        if inferred.is_sum if self.declared_reduction is None else self.declared_reduction == "sum":
            return Weighting(factor=whole / samples)
        density = inferred.num_averaged / samples
        if not self.is_local:
            return Weighting(density=density)
        if samples >= whole:
            return Weighting()
        return Weighting(
            density=float(density > 0), relative_density=history.relative_density(density, samples / whole)
        )

    def _check(self, inferred: Reduction, history: _History) -> None:
        """Warn if a sharded step may give another gradient than the full batch."""
        if history.coupling.is_coupled:
            self._warn_once(COMPARING)
            return
        if history.statistics.is_found:
            self._warn_once(STATISTIC)
        history.problems = [*history.problems[1 - LASTING_STEPS :], inferred.problems]
        lasting = set.intersection(*history.problems) if len(history.problems) == LASTING_STEPS else set()
        lasting |= inferred.problems & {Problem.MIXED, Problem.OPAQUE} & history.earlier_problems
        history.earlier_problems |= inferred.problems
        for problem, message in INEXACT.items():
            if problem in lasting:
                self._warn_once(message)
        if history.was_sum is None:
            history.was_sum = inferred.is_sum
        is_guess = inferred.is_ambiguous or history.was_sum != inferred.is_sum or lasting.difference(INEXACT)
        if is_guess and self.declared_reduction is None:
            self._warn_once(AMBIGUOUS.format("sum" if inferred.is_sum else "mean"))

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            self._warn(message)

    @contextmanager
    def observed(self) -> Iterator[None]:
        """Observe all backward passes inside a `with` block."""
        with patched(torch.autograd, "backward", self._before), patched(GradScaler, "scale", self._after_scaling):
            yield

    def _before(self, run: Method) -> Method:
        @wraps(run)
        def new(tensors: Any, *args: Any, **options: Any) -> None:
            scaled, loss = self._scaled
            loss, self._scaled = loss if tensors is scaled else tensors, (None, None)
            if backward_pass_id() < 0:  # otherwise this is a nested backward pass of activation checkpointing
                self._observe(loss, args[0] if args else options.get("grad_tensors"))
            run(tensors, *args, **options)

        setattr(new, NOT_INLINED, True)
        return new

    def _observe(self, loss: Any, gradient: Any) -> None:
        # A script can compute gradients without steps.
        del self._values[MAX_OPERATIONS:], self._terms[MAX_OPERATIONS:]
        # A view can be a part of the model, so its value must not be replaced.
        self._values.append(loss.data if _is_scalar(loss) and not is_view(loss) else None)
        if self.is_idle:
            return
        parts = loss if isinstance(loss, list | tuple) else [loss]
        found: list[tuple[Term, list[Any]]] = []
        for index, part in enumerate(parts):
            start = Term().operand(index) if len(parts) > 1 else Term()
            if not _is_scalar(part) or not isinstance(gradient, Tensor | None):
                found.append((start, []))
            else:
                found += terms_of(part, start if gradient is None else start.multiplied(gradient.detach()))
                if self._constant_steps > 0 and len(self._terms) < MAX_GRAPHS:
                    self._constants += read_constants(part, len(self._terms))
        self._terms.append(_without_repeated_penalties([term for term, _ in found]))
        if self._waiting and len(self._graphs) < MAX_GRAPHS:
            self._graphs.append(read_graph([node for term, nodes in found if not term.is_penalty for node in nodes]))

    def _after_scaling(self, scale: Method) -> Method:
        @wraps(scale)
        def new(scaler: GradScaler, outputs: Any) -> Any:
            self._scaled = (scale(scaler, outputs), outputs)
            return self._scaled[0]

        return new


def _without_repeated_penalties(terms: list[Term]) -> list[Term]:
    """Keep one penalty of each form. A weight decay in the loss has one for each parameter."""
    others = [term for term in terms if not term.is_penalty]
    return [*others, *{term.form: term for term in terms if term.is_penalty}.values()] if others else terms


def _is_scalar(loss: Any) -> bool:
    return isinstance(loss, Tensor) and loss.numel() == 1 and not loss.is_leaf
