"""The real topology of a run: whether each link is direct, forwarded or missing. Each peer publishes its links in its digest."""

import math
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

#: The routes of a link, the worst one first.
ROUTES: Final = ("missing", "connecting", "forwarded", "direct")
#: A digest has at most this many links, so that 32 records fit into one control message.
MAX_LINKS: Final = 16
MAX_FORWARDER: Final = 48
#: A message names at most this many links.
MAX_NAMED: Final = 4

#: The two peers of a link, the lower id first.
Pair = tuple[int, int]


class LinkStatus(NamedTuple):
    """The link to one peer. The message Neighbor in proto/grapevine/v1/gossip.proto explains the fields."""

    peer: int
    route: str
    forwarder: str = ""
    round_trip_seconds: float = math.nan
    exchanges_per_second: float = math.nan
    staleness_rounds: float = math.nan

    @property
    def answers(self) -> bool:
        return not math.isnan(self.round_trip_seconds)

    def is_valid(self, num_slots: int) -> bool:
        has_label = len(self.forwarder) <= MAX_FORWARDER and self.forwarder.isprintable()
        numbers = self.round_trip_seconds, self.exchanges_per_second, self.staleness_rounds
        has_numbers = all(math.isnan(number) or 0 <= number < math.inf for number in numbers)
        return 0 <= self.peer < num_slots and self.route in ROUTES and has_label and has_numbers


def by_pair(reports: Mapping[int, Iterable[LinkStatus]]) -> dict[Pair, LinkStatus]:
    """Return one status for each link, given the links of each peer. If the two ends disagree, the worse route counts."""
    ends = [((min(i, link.peer), max(i, link.peer)), link) for i, links in reports.items() for link in links]
    pairs: dict[Pair, LinkStatus] = {}
    ends.sort(key=lambda end: math.isnan(end[1].staleness_rounds))  # in a ring all-reduce, only one end receives
    for pair, link in sorted(ends, key=lambda end: (end[0], ROUTES.index(end[1].route), not end[1].answers)):
        pairs.setdefault(pair, link)
    return pairs


def format_round_trip(seconds: float) -> str:
    return "-" if math.isnan(seconds) else f"{1000 * seconds:.{1 if seconds < 0.00995 else 0}f} ms"


def describe(links: Mapping[Pair, LinkStatus], route: str, hosts: Mapping[int, str] | None = None) -> str:
    """Return a message about the links with this route, or "" if there are none. `hosts` has names for peers."""
    names = [_name(pair, link, hosts or {}) for pair, link in links.items() if link.route == route]
    more = f", and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    noun = "links" if len(names) > 1 else "link"
    return f"{route} {noun} between peers {', '.join(names[:MAX_NAMED])}{more}" if names else ""


def _name(pair: Pair, link: LinkStatus, hosts: Mapping[int, str]) -> str:
    details = [f"through {link.forwarder}"] if link.forwarder else []
    if link.answers:
        details.append(f"round trip {format_round_trip(link.round_trip_seconds)}")
    return " and ".join(hosts.get(peer, str(peer)) for peer in pair) + (f" ({', '.join(details)})" if details else "")
