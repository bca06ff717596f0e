"""The gradients of divided calls. Each machine collects those of its shards apart from `.grad`. They are all-reduced and added to `.grad`
when the script first reads or sets the gradient of any parameter.

So the script never sees a partial gradient, accumulated batches cost one all-reduce, and what every machine computes itself, such as a
penalty on the weights, stays exact."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from grapevine.calls.messages import Division
from grapevine.script.calls.digests import fingerprint, number_of
from grapevine.script.calls.exchanges import Exchanges, Sum
from grapevine.script.calls.kinds import Kind

#: Backward passes are kept until the all-reduce, so that the shards of a lost machine can be computed again. They take at most so many
#: bytes, and there are at most so many.
MAX_BYTES: Final = 1 << 28
MAX_PASSES: Final = 256
#: `Tensor.grad`, also while `Parameter.grad` is replaced.
_GRAD: Final[Any] = Tensor.grad

Gradients = dict[Tensor, Tensor]


@contextmanager
def captured(parameters: Sequence[Tensor], gradients: Gradients) -> Iterator[None]:
    """Inside a `with` block, backward passes add to these gradients instead of `.grad`."""
    before = [_GRAD.__get__(each) for each in parameters]
    for each in parameters:
        _GRAD.__set__(each, gradients.get(each))
    try:
        yield
    finally:
        for each, old in zip(parameters, before, strict=True):
            if (gradient := _GRAD.__get__(each)) is not None:
                gradients[each] = gradient
            _GRAD.__set__(each, old)


def add_zeros(parameters: Sequence[Tensor]) -> None:
    """Give the parameters gradients, so that a script which reads them can fast-forward."""
    for each in parameters:
        if _GRAD.__get__(each) is None:
            _GRAD.__set__(each, torch.zeros_like(each))


def _references(parameter: Tensor) -> tuple[int, int]:
    """Return numbers that grow with the references to the gradient of a parameter, and to its memory."""
    gradient = _GRAD.__get__(parameter)
    if gradient is None or gradient.layout is not torch.strided:
        return 0, 0
    return sys.getrefcount(gradient), torch._C._storage_Use_Count(gradient.untyped_storage()._cdata)


def _are_held(parameters: Iterable[Tensor]) -> bool:
    """Return whether the script can see a gradient without reading `.grad`."""
    probe = torch.zeros((), device="cpu")
    probe.grad = torch.zeros((), device="cpu")
    usual = _references(probe)
    return any(found[0] > usual[0] or found[1] > usual[1] for found in map(_references, parameters))


class Backward(NamedTuple):
    """The backward pass of a divided call. rows: how many each machine has computed. seeds: the gradients of its results.
    add: adds the gradients of a machine's rows, and computes them if necessary."""

    kind: Kind
    parameters: Sequence[Tensor]
    rows: Division
    seeds: Sequence[Tensor]
    num_bytes: int
    add: Callable[[int, Gradients], object]


class PendingGradients:
    """The backward passes since the last all-reduce. own: the gradients of this machine's shards in them.
    is_eager: whether each backward pass ends with an all-reduce."""

    def __init__(self, exchanges: Exchanges) -> None:
        self.own: Gradients = {}
        self.is_eager = False
        self._exchanges = exchanges
        self._passes: list[Backward] = []
        self._seconds = 0.0

    def __bool__(self) -> bool:
        return bool(self._passes)

    def add(self, backward: Backward, seconds: float) -> None:
        """Record a pass whose own shards are in `own`. seconds: how long they have taken."""
        self._passes.append(backward)
        self._seconds += seconds
        if len(self._passes) == 1:
            nn.Parameter.grad = property(self._get, self._set, lambda each: self._set(each, None))  # type: ignore[assignment]

    def _get(self, parameter: Tensor) -> Tensor | None:
        self._add_up_if_seen()
        return _GRAD.__get__(parameter)  # type: ignore[no-any-return]

    def _set(self, parameter: Tensor, gradient: Tensor | None) -> None:
        self._add_up_if_seen()
        _GRAD.__set__(parameter, gradient)

    def _add_up_if_seen(self) -> None:
        if not torch.compiler.is_compiling() and self._exchanges.is_outside():
            self.add_up()

    def after_backward(self) -> None:
        """Add up at once if a read of the gradients could pass unnoticed."""
        if self._passes and (self.is_eager or _are_held(self._passes[-1].parameters)):
            self.add_up()

    def limit(self) -> None:
        """Add up early if the passes take too much memory."""
        if len(self._passes) >= MAX_PASSES or sum(each.num_bytes for each in self._passes) > MAX_BYTES:
            self.add_up()

    def discard(self) -> None:
        if self._passes:
            del nn.Parameter.grad
        self._passes, self.own, self._seconds = [], {}, 0.0

    def add_up(self) -> None:
        """All-reduce the gradients of all passes so far, and add them to `.grad`."""
        if not self._passes:
            return
        passes, gradients, seconds, exchanges = self._passes, self.own, self._seconds, self._exchanges
        self.discard()
        parameters = list({id(each): each for one in passes for each in one.parameters}.values())
        sizes, rows, done = [each.numel() for each in parameters], dict[int, int](), {exchanges.slot}
        for one in passes:
            rows |= {machine: rows.get(machine, 0) + count for machine, count in one.rows.items()}
        done &= rows.keys()

        def fill(machines: Sequence[int], vector: Tensor) -> int:
            if not done <= set(machines):
                done.clear()
                gradients.clear()
            for machine in sorted(set(machines) - done):
                for one in passes:
                    one.add(machine, gradients)
                done.add(machine)
            for each, part in zip(parameters, vector.split_with_sizes(sizes), strict=True):
                part.view(each.shape).copy_(gradients[each]) if each in gradients else part.zero_()
            return sum(1 << number for number, each in enumerate(parameters) if each in gradients)

        with exchanges.inside("gradients"), torch.inference_mode(False), torch.no_grad():
            name = f"gradients {number_of([(one.kind.number, one.rows) for one in passes], sizes)}"
            mark = fingerprint(exchanges.settings, (), [seed for one in passes for seed in one.seeds])
            total = exchanges.add_up(
                Sum(
                    name,
                    passes[0].kind.number,
                    mark,
                    dict(sorted(rows.items())),
                    sum(sizes),
                    fill,
                    seconds,
                    are_gradients=True,
                )
            )
            if total is None:
                add_zeros(parameters)
                return
            vector, present = total
            for number, (each, part) in enumerate(zip(parameters, vector.split_with_sizes(sizes), strict=True)):
                if not present >> number & 1:
                    continue
                if (old := _GRAD.__get__(each)) is not None:
                    old.add_(part.view(each.shape).to(old.device))
                else:
                    _GRAD.__set__(
                        each,
                        (gradients[each] if each in gradients else torch.empty_like(each)).copy_(part.view(each.shape)),
                    )
        for one in passes:
            one.kind.costs.num_sums += 1 / len(passes)
            one.kind.costs.gradient_bytes += 4 * sum(sizes) / len(passes)
