"""A row of the table of costs."""

from collections.abc import Callable
from typing import NamedTuple


class Amount(NamedTuple):
    """A measurement in the unit of its row. For a time, `value` is the wall time, and `cpu` the CPU time."""

    value: float
    cpu: float | None = None


#: What Grapevine needs, and what the baseline needs.
type Cost = tuple[Amount, Amount]


class Row(NamedTuple):
    """A feature and its baseline.

    Attributes:
        size: The usual size, in `counts`.
        measure: Measures the feature and its baseline at a size.
        is_main: Whether Results shows the row, and `--only main` selects it.
    """

    name: str
    feature: str
    baseline: str
    measure: Callable[[int], Cost]
    size: float = 2_500_000
    counts: str = "parameters"
    unit: str = "s"
    is_main: bool = False
