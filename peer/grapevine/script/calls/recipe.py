"""What trials have shown about a kind of call."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

from grapevine.script.calls.counts import Counts
from grapevine.script.calls.trees import Form

KEEPS: Final = "it changes or keeps something besides its results"
HOOKS: Final = "it has hooks"
ARGUMENTS: Final = "its arguments have no common dimension of samples"
RESULTS: Final = "its results are no plain tensors"
MIXES: Final = "its samples depend on each other"
ONE_ROW: Final = "its batches have one sample"
UNCLEAR: Final = "its results are the same for all samples"

#: The dimension in which the results of the shards are concatenated, or how they are combined.
Join: TypeAlias = int | Literal["same", "sum", "mean"]


class Recipe(NamedTuple):
    """obstacle: why the call can't be divided; empty if it can. form: of its results; None unless it does nothing but compute them.
    draws: whether it draws random numbers. normalizes: whether it uses the statistics of its batch. cuts: the dimension of the rows of each
    argument that has one. min_rows: of a shard. switches: the values of `Watch.switches` with which trials have found this recipe.
    fills: whether it writes its results into the dict that is its first argument, and returns that. on_host: the numbers of the
    results that are on the CPU although the module is not. Other machines can have other devices. num_operators: in one call."""

    obstacle: str
    form: Form | None = None
    draws: bool = False
    normalizes: bool = False
    cuts: Mapping[int, int] = {}
    joins: tuple[Join, ...] = ()
    counts: Counts = {}  # noqa: RUF012
    min_rows: int = 1
    switches: frozenset[int] = frozenset()
    fills: bool = False
    on_host: frozenset[int] = frozenset()
    num_operators: int = 0
