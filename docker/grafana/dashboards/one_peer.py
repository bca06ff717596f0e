"""Creates the dashboard "One peer", which shows the rounds, the computation, the neighbours and the process of one peer."""

from collections.abc import Sequence

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import Section, Variable, make_dashboard
from dashboards.links import edges_section
from dashboards.panels import (
    BLUE,
    GREEN,
    HALF,
    PURPLE,
    RED,
    THIRD,
    YELLOW,
    AnyPanel,
    Query,
    histogram,
    label_table,
    name_panel,
    stat_panel,
    state_timeline,
    steps,
    time_series,
    value_table,
)
from dashboards.promql import applied_samples, mean, rate, share
from dashboards.training import checkpoint_age, evaluation_section
from grapevine.monitoring.report.figures import CLOSE_REASONS

SELECTOR = 'run="$run",peer="$peer"'
#: The selected neighbours of the selected peer.
EDGE_SELECTOR = f'{SELECTOR},neighbor=~"$neighbors"'
NEIGHBOR_PAGE = (
    "/d/grapevine-peer/one-peer?var-datasource=${datasource}&var-run=${run}&var-peer=${__value.raw}&${__url_time_range}"
)


def one_peer() -> Dashboard:
    return make_dashboard(
        "grapevine-peer",
        "Grapevine / One peer",
        "Rounds, computation, neighbours and process of one peer.",
        [
            Variable(
                "run", "A run with data in the selected time range", "label_values(grapevine_run_info, run)", False
            ),
            Variable("peer", "A peer of this run", 'label_values(grapevine_run_info{run="$run"}, peer)', False),
            Variable(
                "neighbors",
                "Neighbours of this peer",
                'label_values(grapevine_neighbor_info{run="$run",peer="$peer"}, neighbor)',
                True,
            ),
        ],
        [
            _now(),
            _rounds(),
            _chunks(),
            evaluation_section(SELECTOR),
            _neighbors(),
            _losses(),
            _process(),
            _settings(),
            edges_section(EDGE_SELECTOR, SELECTOR),
            _gossip_rounds(),
        ],
    )


def _now() -> Section:
    return Section(
        "Now",
        [
            name_panel(
                "State",
                "starting, ready, training, idle, finished or draining (shutting down).",
                Query(f"grapevine_state{{{SELECTOR}}} == 1", "{{state}}"),
                {"resting": "idle"},
            ),
            stat_panel(
                "Round",
                "Number of finished rounds.",
                Query(f"grapevine_round{{{SELECTOR}}}"),
                unit="none",
            ),
            stat_panel(
                "Training time",
                "Time since the start of training.",
                Query(f"grapevine_training_seconds_total{{{SELECTOR}}}"),
                unit="dtdurations",
                decimals=0,
            ),
            stat_panel(
                "Train loss",
                "Loss of this peer's samples in the last 32 rounds.",
                Query(f"grapevine_train_loss{{{SELECTOR}}}"),
                unit="none",
                decimals=3,
            ),
            stat_panel(
                "Samples per second",
                "Throughput of this peer. Only samples whose gradients were applied count.",
                Query(applied_samples(SELECTOR)),
                unit="short",
            ),
            stat_panel(
                "Slowness",
                "Compute time per sample, relative to the median peer, over the last minute.",
                Query(f"run_peer:grapevine_slowness:ratio_rate1m{{{SELECTOR}}}"),
                unit="suffix:x",
                thresholds=steps(GREEN, (1.5, YELLOW), (2, RED)),
                decimals=1,
            ),
            stat_panel(
                "Idle time",
                "Fraction of the whole training time in which this peer had nothing to compute.",
                Query(f"grapevine_idle_ratio{{{SELECTOR}}}"),
                unit="percentunit",
                thresholds=steps(GREEN, (0.2, YELLOW), (0.5, RED)),
            ),
            stat_panel(
                "Last round",
                "How long ago the last round of this peer ended. With shared-batch, a round is a step.",
                Query(f"grapevine_round_age_seconds{{{SELECTOR}}}"),
                unit="s",
                decimals=0,
            ),
        ],
    )


def _rounds() -> Section:
    return Section(
        "Rounds",
        [
            time_series(
                "Fraction of wall time",
                "How this peer spends its time. computing: until it has finished its batch, or the round closes. waiting: from then until "
                "the round closes. exchanging: from then until all exchanges have ended. mixing: other steps of the algorithm.",
                Query(
                    share("grapevine_activity_seconds_total", SELECTOR, "activity"),
                    "{{activity}}",
                ),
                unit="percentunit",
                stacked=True,
                most=1,
            ),
            histogram(
                "Round duration",
                "Time from the start to the end of a round. The colour shows the number of rounds per second.",
                rate("grapevine_round_seconds_bucket", SELECTOR, "le"),
                unit="s",
            ),
        ],
    )


def _chunks() -> Section:
    return Section(
        "Chunks",
        [
            time_series(
                "Chunks",
                "Chunks (micro-batches) per second. finished: applied in the same round. carried: applied in a later round. redone: "
                "recomputed. nonfinite: discarded, because the loss or the gradient was NaN or infinite.",
                Query(rate("grapevine_chunks_total", SELECTOR, "fate"), "{{fate}}"),
                unit="short",
                width=HALF,
                stacked=True,
            ),
            time_series(
                "Trainer",
                "Fractions of time in which the trainer computed, and in which it had nothing to compute.",
                Query(
                    share("grapevine_trainer_seconds_total", SELECTOR, "state"),
                    "{{state}}",
                ),
                unit="percentunit",
                width=HALF,
                stacked=True,
                most=1,
            ),
        ],
    )


def _neighbors() -> Section:
    return Section(
        "Neighbours",
        [
            value_table(
                "Neighbours",
                "Current values of each neighbour. Click on the number of a neighbour to open its dashboard.",
                ["neighbor", "data_plane"],
                _column("grapevine_neighbor_state", 'state="alive"', "alive", "bool_yes_no"),
                _column("grapevine_neighbor_round_trip_seconds", "", "round-trip time", "s"),
                _column("grapevine_neighbor_deadline_seconds", "", "timeout", "s"),
                links={"neighbor": ("This peer", NEIGHBOR_PAGE)},
                width=HALF,
            ),
            state_timeline(
                "State",
                "State of each neighbour as this peer sees it. suspect: it is silent, so this peer does not wait for it. absent: it has "
                "not joined yet.",
                Query(
                    f'max by (neighbor) (grapevine_neighbor_state{{{EDGE_SELECTOR},state="suspect"}})'
                    f' + 2 * max by (neighbor) (grapevine_neighbor_state{{{EDGE_SELECTOR},state="left"}})'
                    f' + 3 * max by (neighbor) (grapevine_neighbor_state{{{EDGE_SELECTOR},state="absent"}})',
                    "peer {{neighbor}}",
                ),
                {"0": ("alive", GREEN), "1": ("suspect", YELLOW), "2": ("left", BLUE), "3": ("absent", PURPLE)},
            ),
            time_series(
                "Round-trip time",
                "Time until a neighbour answers a control message. Measured every five seconds.",
                Query(f"grapevine_neighbor_round_trip_seconds{{{EDGE_SELECTOR}}}", "peer {{neighbor}}"),
                unit="s",
                width=THIRD,
            ),
            *_traffic(),
        ],
    )


def _traffic() -> list[AnyPanel]:
    return [
        time_series(
            "Bytes sent",
            "Models, headers and control messages.",
            Query(rate("grapevine_neighbor_sent_bytes_total", EDGE_SELECTOR, "neighbor"), "to {{neighbor}}"),
            unit="Bps",
            width=THIRD,
        ),
        time_series(
            "Bytes received",
            "Models, headers and control messages.",
            Query(
                rate("grapevine_neighbor_received_bytes_total", EDGE_SELECTOR, "neighbor"),
                "from {{neighbor}}",
            ),
            unit="Bps",
            width=THIRD,
        ),
    ]


def _column(metric: str, more: str, heading: str, unit: str) -> Query:
    """Return the query for a column of the neighbour table, joined with the label `data_plane`.

    Args:
        metric: The metric to show.
        more: Additional label matchers.
    """
    selector = f"{EDGE_SELECTOR},{more}" if more else EDGE_SELECTOR
    joined = f"max by (neighbor) ({metric}{{{selector}}}) * on (neighbor) group_left (data_plane)"
    return Query(
        f"{joined} max by (neighbor, data_plane) (grapevine_neighbor_info{{{EDGE_SELECTOR}}})", heading, unit=unit
    )


def _losses() -> Section:
    return Section(
        "Failures",
        [
            time_series(
                "Dropped messages/s",
                "Invalid, late or duplicate messages, by reason. They do not affect the training.",
                Query(rate("grapevine_dropped_messages_total", SELECTOR, "reason"), "{{reason}}"),
                unit="short",
                width=THIRD,
            ),
            time_series(
                "Refused connections/s",
                "Connections of other peers that this peer refused, by the setting that differs.",
                Query(rate("grapevine_refused_links_total", SELECTOR, "field"), "{{field}}"),
                Query(rate("grapevine_unauthenticated_connections_total", SELECTOR, "peer"), "unauthenticated"),
                unit="short",
                width=THIRD,
            ),
            checkpoint_age(SELECTOR, THIRD),
        ],
    )


def _process() -> Section:
    return Section(
        "Process",
        [
            histogram(
                "Event-loop lag",
                "Delay of the timers of the event loop. The colour shows the number of timers per second.",
                rate("grapevine_loop_lag_seconds_bucket", SELECTOR, "le"),
                unit="s",
                width=HALF,
            ),
            time_series(
                "HTTP responses/s",
                "Responses of the metrics port, by status. 200: successful.",
                Query(rate("grapevine_http_answers_total", SELECTOR, "status"), "{{status}}"),
                unit="short",
                width=HALF,
            ),
            time_series(
                "CPU",
                "Number of CPU cores in use.",
                Query(rate("process_cpu_seconds_total", SELECTOR, "peer"), "peer {{peer}}"),
                unit="none",
                width=THIRD,
            ),
            time_series(
                "Resident memory",
                "Memory of this peer's process.",
                Query(f"process_resident_memory_bytes{{{SELECTOR}}}", "peer {{peer}}"),
                unit="bytes",
                width=THIRD,
            ),
            time_series(
                "Open files",
                "Open files and sockets of this peer's process.",
                Query(f"process_open_fds{{{SELECTOR}}}", "peer {{peer}}"),
                unit="none",
                width=THIRD,
            ),
        ],
    )


def _settings() -> Section:
    options = ("algorithm", "topology", "closing", "in_flight", "weighting", "wire_dtype", "trainer", "task", "peers")
    return Section(
        "Settings",
        [
            label_table(
                "Run",
                "The main options of the run.",
                Query(f"grapevine_run_info{{{SELECTOR}}}"),
                *options,
                width=16,
            ),
            label_table(
                "Build",
                "Versions of the software of this peer.",
                Query(f"grapevine_build_info{{{SELECTOR}}}"),
                "version",
                "python",
                "torch",
                width=8,
            ),
        ],
    )


def _gossip_rounds() -> Section:
    """Return the panels that do not apply to shared-batch, where all peers have the same model and step in sync."""
    return Section("Gossip rounds", [*_round_panels(), *_exchange_panels()])


def _round_panels() -> Sequence[AnyPanel]:
    return [
        time_series(
            "Why rounds close",
            "Rounds per second, by the reason for which the round closed.",
            Query(rate("grapevine_rounds_total", SELECTOR, "reason"), "{{reason}}"),
            unit="short",
            stacked=True,
            names=CLOSE_REASONS,
            width=THIRD,
        ),
        time_series(
            "First peer to finish a round",
            "Rounds per second, by the peer that closed the round first.",
            Query(rate("grapevine_rounds_closed_first_total", SELECTOR, "closer"), "peer {{closer}}"),
            unit="short",
            stacked=True,
            width=THIRD,
        ),
        time_series(
            "Round-closed messages/s",
            "Received messages that another peer has closed a round. new: about the current round. known: received before. stale: "
            "about an earlier round. future: about a round far ahead. own: this peer's own message.",
            Query(rate("grapevine_closed_words_total", SELECTOR, "kind"), "{{kind}}"),
            unit="short",
            width=THIRD,
        ),
        histogram(
            "Staleness (updates)",
            "Number of updates of the model between the start of a gradient's computation and its use. The colour shows the number of "
            "chunks per second.",
            rate("grapevine_staleness_updates_bucket", SELECTOR, "le"),
            unit="none",
            width=THIRD,
        ),
    ]


def _exchange_panels() -> Sequence[AnyPanel]:
    waited = rate("grapevine_waited_seconds_total", f'{SELECTOR},waited_for=~"$neighbors"', "waited_for", "activity")
    return [
        time_series(
            "Waiting time",
            "Fraction of time in which this peer waited for each neighbour. waiting: for its batch to end. exchanging: for its model.",
            Query(waited, "peer {{waited_for}}, {{activity}}"),
            unit="percentunit",
            width=THIRD,
        ),
        time_series(
            "Duration of exchanges",
            "Mean time of an exchange of models with each neighbour. Usually this peer computes meanwhile.",
            Query(
                mean("grapevine_neighbor_exchange_seconds", EDGE_SELECTOR, "neighbor"),
                "peer {{neighbor}}",
            ),
            unit="s",
            width=THIRD,
        ),
        time_series(
            "Exchange timeout",
            "Time that this peer waits for a neighbour after a round has closed. It adapts to the earlier exchanges.",
            Query(f"grapevine_neighbor_deadline_seconds{{{EDGE_SELECTOR}}}", "peer {{neighbor}}"),
            unit="s",
            width=THIRD,
        ),
        time_series(
            "Dropped exchanges/s",
            "Exchanges that failed, by neighbour and reason.",
            Query(
                rate("grapevine_neighbor_missed_payloads_total", EDGE_SELECTOR, "neighbor", "reason"),
                "peer {{neighbor}}, {{reason}}",
            ),
            unit="short",
            width=THIRD,
        ),
        time_series(
            "Late models/s",
            "Models that arrived after the end of their exchange.",
            Query(
                rate("grapevine_neighbor_late_payloads_total", EDGE_SELECTOR, "neighbor"),
                "peer {{neighbor}}",
            ),
            unit="short",
            width=THIRD,
        ),
        time_series(
            "Undelivered messages",
            "Messages of the algorithm relay that a neighbour has not received yet. The number grows while the connection is too slow.",
            Query(
                f"max by (neighbor) (grapevine_neighbor_messages_behind{{{EDGE_SELECTOR}}})"
                f" or 0 * max by (neighbor) (grapevine_neighbor_deadline_seconds{{{EDGE_SELECTOR}}})",
                "peer {{neighbor}}",
            ),
            unit="none",
            width=HALF,
        ),
        time_series(
            "Consensus distance",
            "How far this model differs from the models of the neighbours, before mixing. 0 with ring all-reduce.",
            Query(
                f"1 * grapevine_neighbor_distance{{{SELECTOR}}} or 0 * grapevine_round{{{SELECTOR}}}", "peer {{peer}}"
            ),
            unit="none",
            width=HALF,
        ),
    ]
