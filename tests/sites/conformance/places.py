"""Where a recipe runs, and what it returns."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine import Gossip
from tests.sites.api.groups import X, Y, flat

STEPS: Final = 120
#: The rows from this one on are held out.
NUM_TRAINING: Final = 2400
STEP_SECONDS: Final = 0.015


class Outcome(NamedTuple):
    """What a recipe has left in its model.

    Attributes:
        rates: The learning rates of all optimizers, by the step of the run.
        facts: Further values, which must equal those of one process.
    """

    weights: Tensor
    accuracy: float
    rates: dict[int, list[float]]
    facts: dict[str, object]


class OneProcess:
    """Has the methods of `Gossip` that the recipes use."""

    step = 0

    def steps(self, total: int) -> Iterator[int]:
        while self.step < total:
            yield self.step
            self.step += 1

    def mean(self) -> AbstractContextManager[bool]:
        return nullcontext(True)


@dataclass
class Place:
    """A site, or without `options` a process that trains alone.

    Attributes:
        site: Selects half of the classes. None means all of them.
    """

    site: int | None = None
    options: dict[str, Any] = field(default_factory=dict)
    _rates: dict[int, list[float]] = field(default_factory=dict)

    @property
    def rows(self) -> Tensor:
        rows = torch.arange(NUM_TRAINING)
        return rows if self.site is None else rows[Y[rows] % 2 == self.site]

    @property
    def batch_size(self) -> int:
        return 32 if self.site is None else 16

    def draw(self) -> tuple[Tensor, Tensor]:
        rows = self.rows[torch.randint(len(self.rows), (self.batch_size,))]
        return X[rows], Y[rows]

    def gossip(self, model: nn.Module, optimizer: Any, **more: Any) -> AbstractContextManager[Any]:
        return Gossip(model, optimizer, **self.options, **more) if self.options else nullcontext(OneProcess())

    def callbacks(self, create: Callable[..., Any]) -> list[Any]:
        return [create(**self.options)] if self.options else []

    def compute(self, *, slowdown: int = 1) -> None:
        """Take the time of a step. `slowdown` applies to the second site."""
        if self.options:
            time.sleep(STEP_SECONDS * (slowdown if self.site else 1))

    def note_rates(self, step: int, *optimizers: Optimizer) -> None:
        self._rates[step] = [float(each.param_groups[0]["lr"]) for each in optimizers]

    def outcome(self, model: nn.Module, **facts: object) -> Outcome:
        return Outcome(flat(model), accuracy(model), self._rates, facts)


type Recipe = Callable[[Place], Outcome]


@torch.no_grad()
def accuracy(model: nn.Module) -> float:
    held_out = X[NUM_TRAINING:].to(next(model.parameters()).dtype)
    return float((model(held_out).argmax(1) == Y[NUM_TRAINING:]).float().mean())
