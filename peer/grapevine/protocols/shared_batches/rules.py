"""The options of a machine's protocol, which do not change while it runs."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, TypeAlias

#: What a step does about a straggler. `wait`: wait as long as its machine sends heartbeats; for scripts. `redo`: after a deadline, the
#: others compute its rows; for tasks with common data. `drop`: after a deadline, end without its rows; for peers with their own data.
Stragglers: TypeAlias = Literal["wait", "redo", "drop"]

#: If a machine is behind by more steps, it gets no more results. It must copy the state when it returns.
MAX_MISSED: Final = 8


class Rules(NamedTuple):
    """can_rest, short_seconds: as in `RestingMachines`. is_secondary, ratio: as in `Join`. has_slow_links: as in `Wire`.
    min_samples: as in `divide`."""

    stragglers: Stragglers = "drop"
    can_rest: bool = True
    is_secondary: bool = False
    has_slow_links: bool | None = False
    short_seconds: float = 0.0
    ratio: float = 0.0
    min_samples: int = 1
