"""Creates the dashboard "Algorithm laboratory", which compares runs."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import Section, Variable, make_dashboard
from dashboards.panels import FULL, QUARTER, THIRD, Query, label_table, time_series, value_table
from dashboards.promql import applied_samples, idle, mean, quantile, rate, share

SELECTOR = 'run=~"$runs"'
#: The selected time range. Tables show the last value in it, so they include finished runs.
SHOWN = "[$__range]"


def algorithm_laboratory() -> Dashboard:
    return make_dashboard(
        "grapevine-laboratory",
        "Grapevine / Algorithm laboratory",
        "Compares concurrent or consecutive runs. Give each run its own name with --run.",
        [Variable("runs", "Runs with data in the selected time range", "label_values(grapevine_run_info, run)", True)],
        [_runs(), _learning(), _speed(), _rounds(), _staleness(), _traffic()],
    )


def _runs() -> Section:
    options = (
        "run",
        "algorithm",
        "topology",
        "closing",
        "in_flight",
        "weighting",
        "wire_dtype",
        "trainer",
        "task",
        "peers",
    )
    return Section(
        "Runs",
        [
            label_table(
                "Options",
                "The main options of each run.",
                Query(f"max by ({', '.join(options)}) (last_over_time(grapevine_run_info{{{SELECTOR}}}{SHOWN}))"),
                *options,
                height=6,
            ),
            value_table(
                "Results",
                "Values at the end of each run, or at the end of the selected time range.",
                ["run"],
                Query(f"max by (run) (last_over_time(grapevine_round{{{SELECTOR}}}{SHOWN}))", "rounds", unit="none"),
                Query(
                    f'sum by (run) (last_over_time(grapevine_samples_total{{{SELECTOR},fate="applied"}}{SHOWN}))',
                    "samples",
                    unit="short",
                ),
                Query(
                    f"max by (run) (last_over_time(grapevine_training_seconds_total{{{SELECTOR}}}{SHOWN}))",
                    "seconds",
                    unit="s",
                ),
                Query(
                    f"avg by (run) (last_over_time(grapevine_train_loss{{{SELECTOR}}}{SHOWN}))",
                    "train loss",
                    unit="none",
                    decimals=3,
                ),
                Query(
                    f"avg by (run) (last_over_time(grapevine_eval_loss{{{SELECTOR}}}{SHOWN}))",
                    "eval loss",
                    unit="none",
                    decimals=3,
                ),
                Query(
                    f"avg by (run) (last_over_time(grapevine_eval_accuracy_ratio{{{SELECTOR}}}{SHOWN}))",
                    "accuracy",
                    unit="percentunit",
                    decimals=1,
                ),
                Query(
                    f"max by (run) (last_over_time(grapevine_eval_round{{{SELECTOR}}}{SHOWN}))",
                    "evaluated at round",
                    unit="none",
                ),
                Query(
                    f"avg by (run) (last_over_time(grapevine_idle_ratio{{{SELECTOR}}}{SHOWN}))",
                    "idle",
                    unit="percentunit",
                    decimals=1,
                ),
                Query(
                    f"sum by (run) (last_over_time(grapevine_neighbor_sent_bytes_total{{{SELECTOR}}}{SHOWN}))",
                    "sent",
                    unit="bytes",
                ),
                height=6,
            ),
        ],
    )


def _learning() -> Section:
    return Section(
        "Learning",
        [
            time_series(
                "Train loss",
                "Training loss over the last 32 rounds, averaged over the peers.",
                Query(f"avg by (run) (grapevine_train_loss{{{SELECTOR}}})", "{{run}}"),
                unit="none",
                width=QUARTER,
                logarithmic=True,
            ),
            time_series(
                "Eval loss",
                "Result on the test set: mean over the peers, and the worst peer. They differ with --metrics-eval-every.",
                Query(f"avg by (run) (grapevine_eval_loss{{{SELECTOR}}})", "{{run}}"),
                Query(f"max by (run) (grapevine_eval_loss{{{SELECTOR}}})", "{{run}}, worst peer"),
                unit="none",
                width=QUARTER,
                logarithmic=True,
            ),
            time_series(
                "Eval accuracy",
                "Result on the test set: mean over the peers, and the worst peer. They differ with --metrics-eval-every.",
                Query(f"avg by (run) (grapevine_eval_accuracy_ratio{{{SELECTOR}}})", "{{run}}"),
                Query(f"min by (run) (grapevine_eval_accuracy_ratio{{{SELECTOR}}})", "{{run}}, worst peer"),
                unit="percentunit",
                width=QUARTER,
                most=1,
            ),
            time_series(
                "Consensus distance",
                "How far the models of neighbours differ before mixing: root mean square over the peers. 0 with ring all-reduce.",
                Query(
                    f"sqrt(avg by (run) (grapevine_neighbor_distance{{{SELECTOR}}} ^ 2))"
                    f" or 0 * max by (run) (grapevine_round{{{SELECTOR}}})",
                    "{{run}}",
                ),
                unit="none",
                width=QUARTER,
            ),
        ],
    )


def _speed() -> Section:
    return Section(
        "Speed",
        [
            time_series(
                "Samples per second",
                "Total throughput. Only samples whose gradients were applied count.",
                Query(applied_samples(SELECTOR, "run"), "{{run}}"),
                unit="short",
                width=QUARTER,
            ),
            time_series(
                "Rounds per second",
                "Finished rounds, mean over the peers.",
                Query(f"avg by (run) ({rate('grapevine_rounds_total', SELECTOR, 'run', 'peer')})", "{{run}}"),
                unit="short",
                width=QUARTER,
            ),
            time_series(
                "Fraction of samples used",
                "Fraction of the computed samples whose gradients were applied. The rest were recomputed or discarded.",
                Query(
                    applied_samples(SELECTOR, "run") + " / " + rate("grapevine_samples_total", SELECTOR, "run"),
                    "{{run}}",
                ),
                unit="percentunit",
                width=QUARTER,
                most=1,
            ),
            time_series(
                "Idle time",
                "Fraction of time in which the peers had nothing to compute.",
                Query(
                    idle(SELECTOR, "run"),
                    "{{run}}",
                ),
                unit="percentunit",
                width=QUARTER,
                most=1,
            ),
            time_series(
                "Fraction of wall time",
                'How the peers of each run spent their time. The dashboard "Cluster overview" explains the activities.',
                Query(
                    share("grapevine_activity_seconds_total", SELECTOR, "activity", within=("run",)),
                    "{{run}}, {{activity}}",
                ),
                unit="percentunit",
                width=FULL,
                most=1,
                table_legend=True,
            ),
        ],
    )


def _rounds() -> Section:
    return Section(
        "Rounds",
        [
            time_series(
                "Round duration",
                "Time from the start to the end of a round: median and 95th percentile over all peers.",
                *(
                    Query(
                        quantile(q, "grapevine_round_seconds", SELECTOR, "run"),
                        f"{{{{run}}}}, {name}",
                    )
                    for q, name in ((0.5, "median"), (0.95, "95 %"))
                ),
                unit="s",
                width=THIRD,
            ),
            time_series(
                "Waiting for exchanges",
                "Time from the close of a round until all its exchanges have ended: median and 95th percentile over all peers.",
                *(
                    Query(
                        quantile(q, "grapevine_exchange_wait_seconds", SELECTOR, "run"),
                        f"{{{{run}}}}, {name}",
                    )
                    for q, name in ((0.5, "median"), (0.95, "95 %"))
                ),
                unit="s",
                width=THIRD,
            ),
            time_series(
                "Why rounds close",
                "Fraction of the rounds of all peers, by reason. quota: this peer finished its batch. word: another peer finished first. "
                "barrier: all peers finished. timeout: no progress.",
                Query(
                    share("grapevine_rounds_total", SELECTOR, "reason", within=("run",)),
                    "{{run}}, {{reason}}",
                ),
                unit="percentunit",
                width=THIRD,
                most=1,
            ),
        ],
    )


def _staleness() -> Section:
    return Section(
        "Gradient staleness",
        [
            time_series(
                "Mean staleness (updates)",
                "Number of updates of the model between the start of a gradient's computation and its use. Mean over all peers.",
                Query(
                    mean("grapevine_staleness_updates", SELECTOR, "run"),
                    "{{run}}",
                ),
                unit="none",
                width=THIRD,
            ),
            time_series(
                "Staleness (updates), 99th percentile",
                "99 % of the gradients are at most this stale. Estimated from histogram buckets at 0, 1, 2, 4, 8, 16 and 32.",
                Query(
                    f"ceil({quantile(0.99, 'grapevine_staleness_updates', SELECTOR, 'run')})",
                    "{{run}}",
                ),
                unit="none",
                width=THIRD,
            ),
            time_series(
                "Chunk outcomes",
                "Fraction of the chunks (micro-batches) with each outcome. finished: applied in the same round. carried: applied in a "
                "later round. redone: recomputed (--in-flight redo). nonfinite: discarded.",
                Query(
                    share("grapevine_chunks_total", SELECTOR, "fate", within=("run",)),
                    "{{run}}, {{fate}}",
                ),
                unit="percentunit",
                width=THIRD,
                most=1,
            ),
        ],
    )


def _traffic() -> Section:
    return Section(
        "Traffic",
        [
            time_series(
                "Bytes sent per round",
                "Data that one peer sends to all its neighbours in one round.",
                Query(
                    rate("grapevine_neighbor_sent_bytes_total", SELECTOR, "run")
                    + " / "
                    + rate("grapevine_rounds_total", SELECTOR, "run"),
                    "{{run}}",
                ),
                unit="bytes",
                width=QUARTER,
            ),
            time_series(
                "Dropped exchanges per round",
                "Failed exchanges of one peer in one round.",
                Query(
                    rate("grapevine_neighbor_missed_payloads_total", SELECTOR, "run")
                    + " / "
                    + rate("grapevine_rounds_total", SELECTOR, "run"),
                    "{{run}}",
                ),
                unit="none",
                width=QUARTER,
            ),
            time_series(
                "Activated matchings",
                "Only with the algorithm MATCHA: fraction of rounds in which each matching was active. In a long run it approaches the "
                "probability that `grapevine plan` prints.",
                Query(
                    f"avg by (run, matching) ({rate('grapevine_matchings_activated_total', SELECTOR, 'run', 'peer', 'matching')}"
                    f" / on (run, peer) group_left () {rate('grapevine_rounds_total', SELECTOR, 'run', 'peer')})",
                    "{{run}}, matching {{matching}}",
                ),
                unit="percentunit",
                width=QUARTER,
                most=1,
            ),
            time_series(
                "Duration of an evaluation",
                "Mean time to evaluate the model of a peer. The training continues meanwhile.",
                Query(
                    mean("grapevine_evaluation_seconds", SELECTOR, "run", over=SHOWN),
                    "{{run}}",
                ),
                unit="s",
                width=QUARTER,
            ),
        ],
    )
