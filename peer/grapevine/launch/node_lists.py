"""Expands lists of hosts in the notation of Slurm and pdsh."""

import re
from itertools import product
from math import prod

from grapevine.system.limits import MAX_DEPTH, MAX_PEERS


def expand(nodes: str) -> list[str]:
    """Return the names in a list such as `gpu[08-10,12],login`. Other brackets stay, as in an IPv6 address. Raise ValueError."""
    names: list[str] = []
    for pattern in re.findall(r"(?:\[[^\]]*\]|[^,])+", nodes):
        split = re.split(r"\[(\d+(?:-\d+)?(?:,\d+(?:-\d+)?)*)\]", pattern)
        if len(split) > 2 * MAX_DEPTH + 1:
            raise ValueError(f"a name may have at most {MAX_DEPTH} ranges")
        pieces = [_numbers(piece) if i % 2 else [piece] for i, piece in enumerate(split)]
        if len(names) + prod(map(len, pieces)) > MAX_PEERS:
            raise ValueError(f"{nodes[:100]!r} has more than {MAX_PEERS} names")
        names += map("".join, product(*pieces))
    if not names:
        raise ValueError(f"there is no host in {nodes!r}")
    return names


def _numbers(ranges: str) -> list[str]:
    found: list[str] = []
    for low, _, high in (each.partition("-") for each in ranges.split(",")):
        if not (numbers := range(int(low), int(high or low) + 1)):
            raise ValueError(f"the range {low}-{high} is empty; write the lower number first")
        found += (str(number).zfill(len(low)) for number in numbers[: MAX_PEERS + 1 - len(found)])
    return found
