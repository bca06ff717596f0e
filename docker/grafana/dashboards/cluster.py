"""Creates the dashboard "Cluster overview", which shows all peers of one run."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import Section, Variable, make_dashboard
from dashboards.links import edges_section, links_section
from dashboards.panels import (
    GREEN,
    HALF,
    RED,
    TALL,
    THIRD,
    YELLOW,
    AnyPanel,
    Query,
    bar_gauge,
    matrix,
    node_graph,
    stat_panel,
    state_timeline,
    steps,
    time_series,
    value_table,
)
from dashboards.promql import applied_samples, copy_label, idle, mean, quantile, rate, share
from dashboards.training import checkpoint_age, evaluation_section
from grapevine.monitoring.report.figures import CLOSE_REASONS

#: The selected peers of the selected run.
SELECTOR = 'run="$run",peer=~"$peers"'
TRAINING = 'count(grapevine_state{run="$run",state=~"training|resting"} == 1)'
PEER_PAGE = (
    "/d/grapevine-peer/one-peer?var-datasource=${datasource}&var-run=${run}&var-peer=${__value.raw}&${__url_time_range}"
)


def cluster_overview() -> Dashboard:
    return make_dashboard(
        "grapevine-cluster",
        "Grapevine / Cluster overview",
        "All peers of one run. Is the run healthy? If not, which peer causes the problem?",
        [
            Variable(
                "run", "A run with data in the selected time range", "label_values(grapevine_run_info, run)", False
            ),
            Variable("peers", "Peers of this run", 'label_values(grapevine_run_info{run="$run"}, peer)', True),
        ],
        [
            _now(),
            _peers(),
            _learning(),
            evaluation_section(SELECTOR),
            _progress(),
            _connections(),
            links_section(SELECTOR),
            edges_section(SELECTOR),
            _time(),
            _gossip_rounds(),
            _failures(),
            _processes(),
        ],
    )


def _now() -> Section:
    return Section(
        "Now",
        [
            stat_panel(
                "Peers training",
                "Number of peers that are training, including those left idle because steps are faster without them.",
                Query(f"{TRAINING} or vector(0)"),
                unit="none",
                decimals=0,
            ),
            stat_panel(
                "Peers missing",
                "Number of peers that are not training, or that Prometheus cannot reach.",
                Query(f'max(sum by (peer) (grapevine_peers{{run="$run",state!="left"}})) - ({TRAINING} or vector(0))'),
                unit="none",
                thresholds=steps(GREEN, (1, RED)),
                decimals=0,
            ),
            stat_panel(
                "Alerts",
                "Number of firing alerts for this run. docs/reference/alerts.md has the runbooks.",
                Query('count(ALERTS{alertstate="firing",run="$run"}) or vector(0)'),
                unit="none",
                thresholds=steps(GREEN, (1, RED)),
                decimals=0,
            ),
            stat_panel(
                "Train loss",
                "Training loss over the last 32 rounds, averaged over the peers.",
                Query(f"avg(grapevine_train_loss{{{SELECTOR}}})"),
                unit="none",
                decimals=3,
            ),
            stat_panel(
                "Samples per second",
                "Total throughput. Only samples whose gradients were applied count.",
                Query(applied_samples(SELECTOR)),
                unit="short",
            ),
            stat_panel(
                "Rounds per second",
                "Finished rounds, mean over the peers.",
                Query(f"avg({rate('grapevine_rounds_total', SELECTOR, 'peer')})"),
                unit="short",
            ),
            stat_panel(
                "Idle time",
                "Fraction of time in which the peers had nothing to compute.",
                Query(idle(SELECTOR)),
                unit="percentunit",
                thresholds=steps(GREEN, (0.2, YELLOW), (0.5, RED)),
            ),
            stat_panel(
                "Last round",
                "How long ago the last round of the run ended. With shared-batch, a round is a step.",
                Query(f"min(grapevine_round_age_seconds{{{SELECTOR}}})"),
                unit="s",
                decimals=0,
            ),
        ],
    )


def _peers() -> Section:
    slow = steps(GREEN, (1.5, YELLOW), (2, RED))
    return Section(
        "Peers",
        [
            value_table(
                "Peers",
                "Current values of each peer. Their rounds differ, because Prometheus scrapes them at different times. "
                "Click on the number of a peer to open its dashboard.",
                ["peer"],
                Query(f"max by (peer) (grapevine_round{{{SELECTOR}}})", "round", unit="none"),
                Query(f"max by (peer) (grapevine_train_loss{{{SELECTOR}}})", "train loss", unit="none", decimals=3),
                Query(
                    applied_samples(SELECTOR, "peer"),
                    "samples per second",
                    unit="short",
                ),
                Query(
                    f"max by (peer) (run_peer:grapevine_slowness:ratio_rate1m{{{SELECTOR}}})",
                    "slowness",
                    unit="suffix:x",
                    decimals=1,
                    thresholds=slow,
                ),
                Query(idle(SELECTOR, "peer"), "idle", unit="percentunit", decimals=0),
                Query(
                    mean("grapevine_staleness_updates", SELECTOR, "peer"),
                    "staleness (updates)",
                    unit="none",
                    decimals=2,
                ),
                Query(f"max by (peer) (process_resident_memory_bytes{{{SELECTOR}}})", "memory", unit="bytes"),
                links={"peer": ("This peer", PEER_PAGE)},
            ),
        ],
    )


def _learning() -> Section:
    return Section(
        "Learning",
        [
            time_series(
                "Train loss",
                "Training loss of each peer over its last 32 rounds. A peer that stays above the others has harder data (non-IID), or is "
                "not exchanging models.",
                Query(f"grapevine_train_loss{{{SELECTOR}}}", "peer {{peer}}"),
                unit="none",
                logarithmic=True,
                width=THIRD,
            ),
            time_series(
                "Samples per second",
                "Throughput of each peer. Only samples whose gradients were applied count. A straggler has a thin band.",
                Query(applied_samples(SELECTOR, "peer"), "peer {{peer}}"),
                unit="short",
                stacked=True,
                width=THIRD,
            ),
            time_series(
                "Learning-rate scale",
                "Factor by which D-PSGD and MATCHA raise a task's learning rate, because the mixing averages the steps (--scale-lr).",
                Query(f"max(grapevine_learning_rate_scale{{{SELECTOR}}})", "factor"),
                unit="none",
                width=THIRD,
            ),
        ],
    )


def _progress() -> Section:
    return Section(
        "Progress",
        [
            time_series(
                "Rounds behind the fastest peer",
                "The last published round of the fastest peer minus that of each peer. It is 0 while a peer keeps up. "
                "With Non-blocking SGD, a straggler keeps up too, with fewer samples per round.",
                Query(
                    f"max by (peer) (grapevine_rounds_behind{{{SELECTOR}}})",
                    "peer {{peer}}",
                ),
                unit="none",
            ),
            bar_gauge(
                "Slowness",
                "Compute time per sample, relative to the median peer, over the last minute. GrapevineStraggler fires above 2.",
                Query(f"run_peer:grapevine_slowness:ratio_rate1m{{{SELECTOR}}}", "peer {{peer}}"),
                unit="suffix:x",
                thresholds=steps(GREEN, (1.5, YELLOW), (2, RED)),
            ),
        ],
    )


def _connections() -> Section:
    return Section(
        "Connections",
        [
            _edges(),
            _links(),
        ],
    )


def _edges() -> AnyPanel:
    """Return a panel with the graph of the peers, which shows the traffic between them.

    Grafana's panel fails if an edge leads to a missing node. So the nodes include the peers at both ends of all edges, even peers that have
    died. These have the value NaN.
    """
    sent = rate("grapevine_neighbor_sent_bytes_total", SELECTOR, "peer", "neighbor")
    peers = (
        f"max by (peer) (grapevine_round{{{SELECTOR}}})"
        f" or NaN * max by (peer) ({sent})"
        f" or NaN * max by (peer) ({copy_label(f'max by (neighbor) ({sent})', 'neighbor', 'peer')})"
    )
    # The counter of a closed link remains. Such a link is shown only if its neighbour is gone.
    running = copy_label('max by (peer) (grapevine_round{run="$run"})', "peer", "neighbor")
    shown = f"{sent} > 0 or ({sent} unless on (neighbor) {running})"
    edges = copy_label(copy_label(shown, "peer", "source"), "neighbor", "target")
    return node_graph(
        "Traffic between peers",
        "Peers with their numbers of finished rounds. A lost peer has no number. Point at an arrow for the data sent per second.",
        nodes=Query(copy_label(copy_label(peers, "peer", "id"), "peer", "title", "peer $1"), unit="rounds"),
        edges=Query(f'label_join({edges}, "id", "-", "source", "target") / 1000', unit="kB/s"),
    )


def _links() -> AnyPanel:
    def of_link(metric: str) -> str:
        return f"max by (peer, neighbor) ({metric}{{{SELECTOR}}})"

    return value_table(
        "Connections",
        "Current values of each connection, once for each of its two peers.",
        ["peer", "neighbor"],
        Query(of_link("grapevine_neighbor_round_trip_seconds"), "round-trip time", unit="s"),
        Query(rate("grapevine_neighbor_sent_bytes_total", SELECTOR, "peer", "neighbor"), "sent", unit="Bps"),
        width=HALF,
        height=TALL,
    )


def _time() -> Section:
    return Section(
        "Time breakdown",
        [
            time_series(
                "Fraction of wall time",
                "Time breakdown of all peers. computing: until a peer has finished its batch, or the round closes. waiting: from then "
                "until the round closes. exchanging: from then until all exchanges have ended. mixing: other steps of the algorithm.",
                Query(
                    share("grapevine_activity_seconds_total", SELECTOR, "activity"),
                    "{{activity}}",
                ),
                unit="percentunit",
                stacked=True,
                most=1,
            ),
            time_series(
                "Idle time",
                "Fraction of time in which a peer had nothing to compute.",
                Query(
                    idle(SELECTOR, "peer"),
                    "peer {{peer}}",
                ),
                unit="percentunit",
                most=1,
            ),
        ],
    )


def _failures() -> Section:
    return Section(
        "Failures",
        [
            time_series(
                "Peers by state",
                "Number of peers in each state, as the peers see each other. If their numbers differ, the panel shows the largest.",
                Query(f"max by (state) (grapevine_peers{{{SELECTOR}}})", "{{state}}"),
                unit="none",
                width=THIRD,
            ),
            time_series(
                "Discarded chunks/s",
                "Chunks (micro-batches) whose gradients were discarded. redone: recomputed after the round ended. nonfinite: the loss or "
                "the gradient was NaN or infinite.",
                Query(
                    rate("grapevine_chunks_total", f'{SELECTOR},fate=~"redone|nonfinite"', "fate"),
                    "{{fate}}",
                ),
                unit="short",
                width=THIRD,
            ),
            state_timeline(
                "Alerts",
                "Pending and firing alerts of this run. docs/reference/alerts.md has the runbooks.",
                Query(
                    '2 * max by (alertname) (ALERTS{run="$run",alertstate="firing"}) or max by (alertname) (ALERTS{run="$run"})'
                    ' or on () label_replace(vector(0), "alertname", "none", "", "")',
                    "{{alertname}}",
                ),
                {"0": ("no alert", GREEN), "1": ("pending", YELLOW), "2": ("firing", RED)},
                width=THIRD,
            ),
            state_timeline(
                "Faulty peers",
                "Peers that are quarantined, disputed or outvoted. The web page of any peer shows the reason.",
                Query(f"max by (peer) (grapevine_faulty{{{SELECTOR}}})", "peer {{peer}}"),
                {"0": ("healthy", GREEN), "1": ("faulty", RED)},
                width=THIRD,
            ),
            state_timeline(
                "Unhealthy peers",
                "Peers whose trainer or evaluation hangs, or whose checkpoints fail or are too old. The alerts show the reason.",
                Query(f"max by (peer) (grapevine_unhealthy{{{SELECTOR}}})", "peer {{peer}}"),
                {"0": ("healthy", GREEN), "1": ("unhealthy", RED)},
                width=THIRD,
            ),
            checkpoint_age(SELECTOR, THIRD),
        ],
    )


def _processes() -> Section:
    return Section(
        "Processes",
        [
            time_series(
                "Event-loop lag, 99th percentile",
                "99 % of the timers of the event loop were late by less than this time. The alert GrapevineLoopLag fires above the dashed "
                "line.",
                Query(
                    quantile(0.99, "grapevine_loop_lag_seconds", SELECTOR, "peer"),
                    "peer {{peer}}",
                ),
                unit="s",
                width=THIRD,
                limit=0.1,
            ),
            time_series(
                "Bytes sent",
                "Data that each peer sends to its neighbours: models, headers and control messages.",
                Query(rate("grapevine_neighbor_sent_bytes_total", SELECTOR, "peer"), "peer {{peer}}"),
                unit="Bps",
                width=THIRD,
            ),
            time_series(
                "Resident memory",
                "Memory of each peer's process.",
                Query(f"process_resident_memory_bytes{{{SELECTOR}}}", "peer {{peer}}"),
                unit="bytes",
                width=THIRD,
            ),
        ],
    )


def _gossip_rounds() -> Section:
    """Return the panels that do not apply to shared-batch, where all peers have the same model and step in sync."""
    return Section(
        "Gossip rounds",
        [
            time_series(
                "Consensus distance",
                "How far the model of each peer differs from the models of its neighbours, before mixing. A lower learning rate or more "
                "exchanges reduce it. If it grows without end, the training diverges. 0 with ring all-reduce.",
                Query(
                    f"max by (peer) (grapevine_neighbor_distance{{{SELECTOR}}}) or 0 * max by (peer) (grapevine_round{{{SELECTOR}}})",
                    "peer {{peer}}",
                ),
                unit="none",
            ),
            time_series(
                "Why rounds close",
                "Rounds per second of all peers, by the reason for which the round closed.",
                Query(rate("grapevine_rounds_total", SELECTOR, "reason"), "{{reason}}"),
                unit="short",
                stacked=True,
                names=CLOSE_REASONS,
            ),
            time_series(
                "Dropped exchanges/s",
                "Exchanges that failed, by reason. deadline: cancelled by this peer, because it took too long. declined: cancelled by the "
                "neighbour. suspect: not started, because the neighbour was silent. link_down: no connection.",
                Query(rate("grapevine_neighbor_missed_payloads_total", SELECTOR, "reason"), "{{reason}}"),
                unit="short",
                width=HALF,
            ),
            time_series(
                "First peer to finish a round",
                "Rounds per second of all peers, by the peer that closed the round first. Equally fast peers take turns. A straggler is "
                "rarely first.",
                Query(rate("grapevine_rounds_closed_first_total", SELECTOR, "closer"), "peer {{closer}}"),
                unit="short",
                stacked=True,
            ),
            matrix(
                "Waiting time",
                "Fraction of time in which the peer of the row waited for the peer of the column. A coloured column shows a slow peer. "
                "With Non-blocking SGD, all values stay near 0.",
                Query(rate("grapevine_waited_seconds_total", SELECTOR, "peer", "waited_for")),
                down="peer",
                across="waited_for",
                unit="percentunit",
                thresholds=steps("transparent", (0.05, YELLOW), (0.25, RED)),
            ),
        ],
    )
