"""The digest: statistics in the record of a peer, such as its speed and its training loss. The web page shows them."""

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from grapevine.members.health import MAX_PROBLEM, REASONS
from grapevine.members.links import MAX_LINKS, LinkStatus
from grapevine.members.script_status import ScriptStatus

#: In a small cluster, each peer publishes a record about itself after this number of seconds.
PUBLISH_SECONDS = 1.0
#: How many of these records may pass over a link in a second, on average. In a large cluster, each peer therefore publishes less often.
RECORDS_A_SECOND = 32
#: The maximum number of entries of `waited_for`, `closed_by` and `waits_for`.
MAX_SHARES = 8
#: The maximum number of entries of `further`, and the maximum length of their names.
MAX_FURTHER = 32
#: The maximum number of losses in `history`.
MAX_HISTORY = 64
#: The maximum length of `page`.
MAX_PAGE = 255
MAX_COUNT = 1 << 53
MAX_AGE_SECONDS = 1e7
_NOTHING: Mapping[Any, Any] = MappingProxyType({})
#: A peer counts as alone after it has lost all exchanges of this many rounds in a row.
ALONE_ROUNDS = 5


class Digest(NamedTuple):
    """The statistics that a peer publishes.

    proto/grapevine/v1/gossip.proto explains all fields.
    """

    seconds: float = 0.0
    samples: int = 0
    samples_per_second: float = 0.0
    train_loss: float = math.nan
    neighbor_distance: float = 0.0
    computing: float = 0.0
    waiting: float = 0.0
    exchanging: float = 0.0
    mixing: float = 0.0
    finished_fraction: float = 0.0
    max_staleness: int = 0
    closed_rounds: Mapping[str, int] = _NOTHING
    waited_for: Mapping[int, float] = _NOTHING
    closed_by: Mapping[int, float] = _NOTHING
    waits_for: tuple[int, ...] = ()
    waits_seconds: float = 0.0
    rounds_alone: int = 0
    further: Mapping[str, float] = _NOTHING
    history: tuple[float, ...] = ()
    script: ScriptStatus | None = None
    links: tuple[LinkStatus, ...] = ()
    problems: Mapping[str, str] = _NOTHING
    page: str = ""

    @property
    def is_alone(self) -> bool:
        """Whether this peer has neighbours, but all its exchanges with them have failed for several rounds."""
        return self.rounds_alone >= ALONE_ROUNDS


NO_DIGEST = Digest()
#: The fields of `Digest` that are numbers.
NUMBERS = tuple(name for name, value in NO_DIGEST._asdict().items() if isinstance(value, int | float))


def publish_every(num_slots: int) -> float:
    """Return the seconds between two periodic records of a peer. In a large cluster the time is longer, to spare the links."""
    return max(PUBLISH_SECONDS, num_slots / RECORDS_A_SECOND)


def invalid_field(digest: Digest, num_slots: int) -> str | None:
    """Return the name of a group of fields with an invalid value, or None. The loss may have any value, as a training can diverge."""
    shares = (digest.computing, digest.waiting, digest.exchanging, digest.mixing, digest.finished_fraction)
    counts = (digest.samples, digest.max_staleness, digest.rounds_alone, *digest.closed_rounds.values())
    named = (*digest.waited_for, *digest.closed_by, *digest.waits_for)
    seconds = (digest.seconds, digest.samples_per_second, digest.waits_seconds)
    checks = {
        "seconds": all(0 <= number <= MAX_COUNT for number in seconds),
        "counts": all(0 <= count <= MAX_COUNT for count in counts),
        "shares": all(0 <= share <= 1 for share in (*shares, *digest.waited_for.values(), *digest.closed_by.values())),
        "peers": all(0 <= peer < num_slots for peer in named),
        "lengths": max(len(digest.waited_for), len(digest.closed_by), len(digest.waits_for)) <= MAX_SHARES
        and len(digest.history) <= MAX_HISTORY
        and len(digest.page) <= MAX_PAGE
        and len(digest.further) <= MAX_FURTHER
        and all(len(name) <= MAX_FURTHER for name in digest.further),
        "links": len(digest.links) <= MAX_LINKS and all(link.is_valid(num_slots) for link in digest.links),
        "problems": all(reason in REASONS and len(text) <= MAX_PROBLEM for reason, text in digest.problems.items()),
        "script": digest.script is None or digest.script.is_valid(num_slots),
    }
    return next((field for field, valid in checks.items() if not valid), None)
