"""Creates the sections about links and gossip edges, which several dashboards share."""

from dashboards.layout import Section
from dashboards.panels import BLUE, GREEN, RED, THIRD, YELLOW, Query, state_timeline, time_series
from dashboards.promql import mean, rate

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


def edges_section(selector: str, of_peers: str = "") -> Section:
    """Return the section about gossip edges. If `selector` also selects neighbours, `of_peers` is its part that selects peers."""
    by, staleness = ("peer", "neighbor"), "grapevine_neighbor_staleness_rounds"
    return Section(
        "Gossip edges",
        [
            time_series(
                "Exchange rate",
                "Completed exchanges per second on each edge. With dpsgd and matcha, a slow link lowers only the rate of its own edge.",
                Query(rate("grapevine_neighbor_exchanges_total", selector, *by), LINK),
                unit="short",
                width=THIRD,
            ),
            time_series(
                "Exchange staleness (rounds)",
                "Mean number of rounds from the start of an exchange to its use. 0 means on time. Between the rare exchanges of a very "
                "slow edge, this is the mean of the last ten minutes.",
                Query(f"{mean(staleness, selector, *by)} >= 0 or {mean(staleness, selector, *by, over='[10m]')}", LINK),
                unit="none",
                width=THIRD,
            ),
            time_series(
                "Slices per model",
                "Number of exchanges that cover the model on each peer's slowest edge. 1 means whole models. More slices mean that a "
                "link or a CPU is too slow to send the model in one round, so the models are mixed less often.",
                Query(f"max by (peer) (grapevine_slices_per_model{{{of_peers or selector}}})", "peer {{peer}}"),
                unit="none",
                width=THIRD,
            ),
        ],
    )
