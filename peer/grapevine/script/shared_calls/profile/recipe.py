"""What trials have shown about a kind of call."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

from grapevine.script.shared_calls.profile.counts import Counts
from grapevine.script.shared_calls.tensors.trees import Form

KEEPS: Final = "its forward pass has side effects"
HOOKS: Final = "it has hooks"
ARGUMENTS: Final = "its arguments have no common batch dimension"
RESULTS: Final = "its outputs are not plain tensors"
MIXES: Final = "its samples depend on each other"
ONE_ROW: Final = "its batches have one sample"
UNCLEAR: Final = "its outputs are the same for all samples"
SCRIPTED: Final = "it contains TorchScript, whose state the shardability check can't inspect"
MEANS: Final = "it computes a mean with unknown sample weights"
SHAPES: Final = "the dimensions of its outputs depend on the batch size"
UNCHECKED: Final = "its shardability check would exceed the time budget"
#: With these obstacles, no machine may leave the call out.
IMPURE: Final = (KEEPS, HOOKS, RESULTS)

#: The dimension in which the results of the shards are concatenated, or how they are combined.
Join: TypeAlias = int | Literal["same", "sum", "mean"]


class Contradicted(Exception):
    """A trial or a shard has shown that the call can't be divided. Its argument is the obstacle."""


def raising(error: Exception) -> str:
    """Return the obstacle for an exception in a trial or a shard."""
    return f"a shard of its batch raises {type(error).__name__} ({textwrap.shorten(str(error), 160)})"


class Recipe(NamedTuple):
    """obstacle: why the call can't be divided; empty if it can. form: of its results; None unless it does nothing but compute them.
    draws: whether it draws random numbers. normalizes: whether it uses the statistics of its batch. cuts: the dimension of the rows of each
    argument that has one. min_rows: of a shard. num_rows: of the batch in the trial; 0: it has found no joins.
    fills: whether it writes its results into the dict that is its first argument, and returns that. on_host: the numbers of the
    results that are on the CPU although the module is not. Other machines can have other devices.
    depends: the results on which each result depends. twins: for a result that is an earlier one again, the number of that.
    counters: the names of the numbers outside the module that the call changes."""

    obstacle: str
    form: Form | None = None
    draws: bool = False
    normalizes: bool = False
    cuts: Mapping[int, int] = {}
    joins: tuple[Join, ...] = ()
    counts: Counts = {}  # noqa: RUF012
    min_rows: int = 1
    num_rows: int = 0
    fills: bool = False
    on_host: frozenset[int] = frozenset()
    depends: Mapping[int, frozenset[int]] = {}
    twins: Mapping[int, int] = {}
    counters: frozenset[str] = frozenset()

    def refused(self, obstacle: str) -> Recipe:
        return self._replace(obstacle=obstacle, form=None if obstacle in IMPURE else self.form)

    def divides_like(self, other: Recipe | None) -> bool:
        if other is None or self.form is None or other.form is None or self.obstacle or other.obstacle:
            return False
        is_same = (self.cuts, self.joins, self.normalizes) == (other.cuts, other.joins, other.normalizes)
        return is_same and self.twins == other.twins and self.form.matches(other.form)
