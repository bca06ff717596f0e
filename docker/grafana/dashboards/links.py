"""Creates the section "Links" of the dashboards for tasks and for scripts."""

from __future__ import annotations

from dashboards.layout import Section
from dashboards.panels import BLUE, GREEN, RED, YELLOW, Query, state_timeline, time_series

COLORS = {"direct": GREEN, "forwarded": BLUE, "connecting": YELLOW, "missing": RED}
LINK = "peer {{peer}} to {{neighbor}}"


def links_section(selector: str) -> Section:
    numbered = " or ".join(
        f'{number} * (grapevine_neighbor_route{{{selector},route="{route}"}} == 1)'
        for number, route in enumerate(COLORS)
    )
    return Section(
        "Links",
        [
            state_timeline(
                "Routes",
                "Whether each link is direct, forwarded or missing, once for each of its two peers.",
                Query(f"max by (peer, neighbor) ({numbered})", LINK),
                {str(number): shown for number, shown in enumerate(COLORS.items())},
            ),
            time_series(
                "Round-trip times",
                "Ping time to the other peer. It grows while tensor transfers saturate the link.",
                Query(f"max by (peer, neighbor) (grapevine_neighbor_round_trip_seconds{{{selector}}})", LINK),
                unit="s",
            ),
        ],
    )
