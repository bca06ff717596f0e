"""The layout of the file through which a gossip script and its daemon pass gradients: a slot per tensor, then a flag per slot."""

import math
from pathlib import Path

from torch import Tensor

from grapevine.allreduce.contribution import Shapes
from grapevine.channel.shared_memory import make_file, map_vector


def make_slots(shapes: Shapes) -> Path:
    """Make a file for slots with these shapes. Raises OSError."""
    return make_file(4 * sum(_sizes(shapes)))


def map_slots(path: Path, shapes: Shapes) -> tuple[list[Tensor], Tensor]:
    """Map the file, and return a flat view of each slot and the vector of flags."""
    sizes = _sizes(shapes)
    *slots, flags = map_vector(path, sum(sizes)).split_with_sizes(sizes)
    return slots, flags


def _sizes(shapes: Shapes) -> list[int]:
    return [*map(math.prod, shapes), len(shapes)]
