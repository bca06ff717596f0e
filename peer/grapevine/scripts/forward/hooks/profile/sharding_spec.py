"""The result of a shardability check: how to shard a forward pass and merge its outputs, or why it can't be sharded.

The reason why a forward pass can't be sharded is called an obstacle. The constants below are the obstacles that users see.
"""

import textwrap
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from grapevine.scripts.forward.hooks.profile.counts import CountingRules
from grapevine.scripts.forward.hooks.tensors.trees import OutputStructure

HAS_SIDE_EFFECTS: Final = "its forward pass has side effects"
READS_VALUES: Final = "its forward pass reads tensor values, as with `.item()` or `print`"
HOOKS: Final = "it has hooks"
ARGUMENTS: Final = "its arguments have no common batch dimension"
RESULTS: Final = "its outputs are not plain tensors"
MIXES_SAMPLES: Final = "its samples depend on each other"
ONE_SAMPLE: Final = "its batches have one sample"
CONSTANT_OUTPUTS: Final = "its outputs are the same for all samples"
UNKNOWN_MEAN_WEIGHTS: Final = "it computes a mean with unknown sample weights"
SHAPES: Final = "the dimensions of its outputs depend on the batch size"
UNCHECKED: Final = "its shardability check would exceed the time budget"
#: If its obstacle starts with one of these, every peer must run the forward pass itself, and can't take its outputs from the log.
IMPURE: Final = (HAS_SIDE_EFFECTS, READS_VALUES, HOOKS, RESULTS)

#: How one output of the shards is merged: concatenated along this dimension, identical on all shards, summed, or averaged.
MergeRule = int | Literal["same", "sum", "mean"]


class NotShardable(Exception):
    """Raised when a check or a shard shows that a forward pass can't be sharded. Its argument is the obstacle."""


def side_effect(action: str) -> str:
    """Return the obstacle for a side effect, such as "changes `Model.total`"."""
    return f"{HAS_SIDE_EFFECTS} (it {action})"


def raising(error: Exception) -> str:
    """Return the obstacle for an exception that the model raised in a check or on a shard."""
    return f"a shard of its batch raises {type(error).__name__} ({textwrap.shorten(str(error), 160)})"


class ShardingSpec(NamedTuple):
    """Describes how to shard the forward passes of one call signature.

    Arguments and outputs are identified by their index after flattening.

    Attributes:
        obstacle: Why the forward pass can't be sharded. Empty if it can.
        structure: The structure of the outputs. None unless the forward pass is known to be free of side effects.
        uses_rng: Whether it uses random numbers.
        uses_batch_statistics: Whether it uses batch statistics, as BatchNorm does.
        batch_dims: The batch dimension of each argument that has one.
        merge_rules: How each output is merged.
        counts: The rules for weighting the shards in outputs that are means.
        min_rows: The smallest allowed shard size.
        num_rows: The batch size in the check, or 0 if the check found no merge rules.
        fills_input_dict: Whether the model writes its outputs into the dict that is its first argument, and returns that dict.
        on_host: The outputs that are on the CPU although the module is not. Devices are not stored, because they vary between peers.
        output_dependencies: For each output, the other outputs on which it depends.
        output_aliases: For each output that repeats an earlier one, the index of that one.
        counters: The names of the numeric variables outside the module that the forward pass changes.
        attributes: The paths of the attributes that the forward pass only overwrites. `structure` includes them as outputs.
        constant_means: The outputs that count as means, but did not vary with the samples. Each pass verifies that they still agree.
    """

    obstacle: str
    structure: OutputStructure | None = None
    uses_rng: bool = False
    uses_batch_statistics: bool = False
    batch_dims: Mapping[int, int] = {}
    merge_rules: tuple[MergeRule, ...] = ()
    counts: CountingRules = {}  # noqa: RUF012
    min_rows: int = 1
    num_rows: int = 0
    fills_input_dict: bool = False
    on_host: frozenset[int] = frozenset()
    output_dependencies: Mapping[int, frozenset[int]] = {}
    output_aliases: Mapping[int, int] = {}
    counters: frozenset[str] = frozenset()
    attributes: tuple[str, ...] = ()
    constant_means: frozenset[int] = frozenset()

    def refused(self, obstacle: str) -> ShardingSpec:
        """Return a copy that forbids sharding for this reason."""
        return self._replace(obstacle=obstacle, structure=None if obstacle.startswith(IMPURE) else self.structure)

    def shards_like(self, other: ShardingSpec | None) -> bool:
        """Return whether both allow sharding, and split the arguments and merge the outputs in the same way."""
        if other is None or self.structure is None or other.structure is None or self.obstacle or other.obstacle:
            return False
        is_same = (self.batch_dims, self.merge_rules, self.uses_batch_statistics) == (
            other.batch_dims,
            other.merge_rules,
            other.uses_batch_statistics,
        )
        return is_same and self.output_aliases == other.output_aliases and self.structure.matches(other.structure)
