"""Creates the dashboard "Script", which shows the peers of one `grapevine run`."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import Section, Variable, make_dashboard
from dashboards.links import edges_section, links_section
from dashboards.panels import (
    BLUE,
    GREEN,
    QUARTER,
    RED,
    THIRD,
    TWELFTH,
    YELLOW,
    AnyPanel,
    Query,
    name_panel,
    stat_panel,
    state_timeline,
    steps,
    time_series,
    value_table,
)
from dashboards.promql import applied_samples, copy_label, idle, rate, share
from dashboards.training import checkpoint_age, evaluation_section
from grapevine.members.script_status import BOTTLENECKS, PROBLEMS, STATES, TIME_PARTS

RUN = 'run="$run"'
MACHINE = "{{host}} (peer {{peer}})"
COLORS = {"training": GREEN, "fast_forwarding": YELLOW, **dict.fromkeys(PROBLEMS, RED)}
SECONDS = "grapevine_script_seconds_total"
ROWS = "grapevine_script_recomputed_rows_total"


def script_overview() -> Dashboard:
    return make_dashboard(
        "grapevine-script",
        "Grapevine / Script",
        "The peers that run one training script: progress, speedup and bottlenecks.",
        [
            Variable(
                "run",
                "A script with data in the selected time range",
                "label_values(grapevine_script_info, run)",
                False,
            )
        ],
        [
            _now(),
            _machines(),
            _speed(),
            links_section(RUN),
            _training(),
            evaluation_section(RUN),
            edges_section(RUN),
            _sites(),
        ],
    )


def _in_state(*states: str) -> str:
    return f'grapevine_script_state{{{RUN},state=~"{"|".join(states)}"}} == 1'


def _of_training(metric: str) -> str:
    """Restrict a metric to peers that are training. Values from a fast-forwarding peer are not representative."""
    return f"({metric}{{{RUN}}} and on (peer) {_in_state('training')})"


def _named(expr: str, labels: str = "host") -> str:
    """Add the host label to each peer's series. A dead peer keeps its label, because others still recompute its samples."""
    info = f"grapevine_script_info{{{RUN}}}"
    known = f"{info} or on (peer) last_over_time({info}[1h])"
    return f"({expr}) * on (peer) group_left ({labels}) topk by (peer) (1, {known})"


def _lost(*states: str) -> str:
    """Return the expression for the most peers that any peer in these states has lost. A disconnected peer lost all others."""
    return f'max(sum by (peer) (grapevine_peers{{{RUN},state=~"suspect|left"}}) and on (peer) {_in_state(*states)})'


#: A peer that has measured no speedup exports 0.
GAIN = f"quantile(0.5, {_of_training('grapevine_gain_ratio')} > 0)"
LIMIT = f"sum by (limit) ({_of_training('grapevine_script_gain_limit')})"
PROGRESS = f"max(grapevine_script_progress_ratio{{{RUN}}} and on (peer) {_in_state('training', 'ended')})"


def _now() -> Section:
    return Section(
        "Now",
        [
            stat_panel(
                "Progress",
                "Fraction of the training that is complete. Requires Trainer, Lightning, Ignite, or a tqdm bar around the steps.",
                Query(PROGRESS),
                unit="percentunit",
                decimals=0,
            ),
            stat_panel(
                "Time left",
                "An estimate from the recent progress.",
                Query(f"quantile(0.5, {_of_training('grapevine_script_remaining_seconds')})"),
                unit="s",
                decimals=0,
            ),
            stat_panel(
                "Speedup",
                "Speedup of the recent steps over the fastest single machine.",
                Query(GAIN),
                unit="suffix:x",
                decimals=1,
            ),
            name_panel(
                "Bottleneck",
                "What limits the speedup most. The web page and `grapevine top` suggest a fix. none: the run scales well.",
                Query(f'topk(1, {LIMIT} > 0) or on () label_replace(0 * {GAIN}, "limit", "none", "", "")', "{{limit}}"),
                BOTTLENECKS,
            ),
            stat_panel(
                "Training",
                "Number of peers that train together.",
                Query(f"count({_in_state('training')}) or vector(0)"),
                unit="none",
                decimals=0,
                width=TWELFTH,
            ),
            stat_panel(
                "Fast-forwarding",
                "Number of peers that are catching up by replaying the results of the others.",
                Query(f"count({_in_state('fast_forwarding')}) or vector(0)"),
                unit="none",
                thresholds=steps(GREEN, (1, YELLOW)),
                decimals=0,
            ),
            stat_panel(
                "Lost",
                "Number of peers that do not answer, or have left, while the others train.",
                Query(f"{_lost('training', 'resting')} or {_lost('cut_off')} or vector(0)"),
                unit="none",
                thresholds=steps(GREEN, (1, RED)),
                decimals=0,
                width=TWELFTH,
            ),
            stat_panel(
                "Not contributing",
                "Number of peers that are mismatched, disconnected or excluded.",
                Query(f"count({_in_state(*PROBLEMS)}) or vector(0)"),
                unit="none",
                thresholds=steps(GREEN, (1, RED)),
                decimals=0,
            ),
            stat_panel(
                "Alerts",
                "Number of firing alerts for this run. docs/reference/alerts.md has the runbooks.",
                Query(f'count(ALERTS{{alertstate="firing",{RUN}}}) or vector(0)'),
                unit="none",
                thresholds=steps(GREEN, (1, RED)),
                decimals=0,
                width=TWELFTH,
            ),
        ],
    )


def _machines() -> Section:
    def column(expr: str, name: str, unit: str) -> Query:
        return Query(_named(expr, "host, device"), name, unit=unit, decimals=0)

    numbered = " or ".join(f"{number} * ({_in_state(state)})" for number, state in enumerate(STATES))
    return Section(
        "Peers",
        [
            value_table(
                "Peers",
                "Current values of each peer. Samples redone: samples of its shards that other peers had to compute.",
                ["peer", "host", "device"],
                column(f"max by (peer) (grapevine_script_ranks{{{RUN}}})", "ranks", "none"),
                column(f"max by (peer) (grapevine_round{{{RUN}}})", "step", "none"),
                column(f"max by (peer) (grapevine_script_part_ratio{{{RUN}}})", "shard size", "percentunit"),
                column(applied_samples(RUN, "peer"), "samples per second", "short"),
                column(idle(RUN, "peer"), "idle", "percentunit"),
                column(_by_owner(f"sum by (owner) ({ROWS}{{{RUN}}})"), "samples redone", "short"),
            ),
            state_timeline(
                "States",
                "The state of each script; see docs/guides/monitoring.md. A gap means that Prometheus could not reach the peer.",
                Query(_named(f"max by (peer) ({numbered})"), MACHINE),
                {str(number): (text, COLORS.get(state, BLUE)) for number, (state, text) in enumerate(STATES.items())},
            ),
            time_series(
                "Samples redone per second",
                "Samples that other peers had to recompute, by the peer whose result was late, missing or wrong.",
                Query(_named(_by_owner(rate(ROWS, RUN, "owner"))), MACHINE),
                unit="short",
            ),
        ],
    )


def _by_owner(expr: str) -> str:
    return f"max by (peer) ({copy_label(expr, 'owner', 'peer')})"


def _speed() -> Section:
    return Section(
        "Speed",
        [
            time_series(
                "Speedup",
                "Speedup over the fastest single machine, and the number of peers that are training.",
                Query(GAIN, "speedup"),
                Query(f"count({_in_state('training')})", "peers"),
                unit="none",
                width=THIRD,
            ),
            time_series(
                "Bottlenecks",
                "Number of peers that report each bottleneck as their largest. Empty while the run scales well.",
                Query(f"{LIMIT} > 0", "{{limit}}"),
                unit="none",
                width=THIRD,
                stacked=True,
                names=BOTTLENECKS,
            ),
            time_series(
                "Shard size",
                "Fraction of the batch that each peer computes in the largest forward pass. 100 % on all peers means that nothing is "
                "sharded.",
                Query(_named(f"max by (peer) (grapevine_script_part_ratio{{{RUN}}})"), MACHINE),
                unit="percentunit",
                width=THIRD,
                most=1,
            ),
            time_series(
                "Time breakdown",
                "How all peers spent their recent time. Default engine only.",
                Query(share(SECONDS, RUN, "part"), "{{part}}"),
                unit="percentunit",
                stacked=True,
                most=1,
                names=TIME_PARTS,
            ),
            time_series(
                "Cumulative time breakdown",
                "Time per category since the command started, averaged over the peers.",
                Query(f"avg by (part) ({SECONDS}{{{RUN}}})", "{{part}}"),
                unit="s",
                stacked=True,
                names=TIME_PARTS,
            ),
        ],
    )


def _training() -> Section:
    # Prometheus reads the peers at different times, so their steps always differ a little.
    is_behind = f'max by (peer) (grapevine_script_state{{{RUN},state="fast_forwarding"}})'
    step = f"max by (peer) (grapevine_round{{{RUN}}})"
    return Section(
        "Training",
        [
            time_series(
                "Train loss",
                "Loss of the recent steps, if the script calls `backward` on a scalar.",
                Query(f"avg({_of_training('grapevine_train_loss')} > -Inf)", "loss"),
                unit="none",
                width=QUARTER,
                logarithmic=True,
            ),
            time_series(
                "Steps behind",
                "Number of steps by which a fast-forwarding peer trails the most advanced peer. 0 for all other peers.",
                Query(_named(f"(scalar(max({step})) - {step}) * {is_behind}"), MACHINE),
                unit="none",
                width=QUARTER,
            ),
            time_series(
                "Bytes sent",
                "Results, gradients and states that each peer sends to the others.",
                Query(_named(rate("grapevine_neighbor_sent_bytes_total", RUN, "peer")), MACHINE),
                unit="Bps",
                width=QUARTER,
            ),
            checkpoint_age(RUN, QUARTER),
        ],
    )


def _sites() -> Section:
    def panel(title: str, description: str, metric: str, unit: str) -> AnyPanel:
        """Return a panel with the median over all peers, because a disconnected site reports all other sites as missing."""
        query = Query(f"quantile by (site) (0.5, {metric}{{{RUN}}})", "peer {{site}}")
        return time_series(title, f"{description} Only with --partition own.", query, unit=unit, width=THIRD)

    return Section(
        "Federated training: missing sites",
        [
            panel(
                "Missing now",
                "Duration of each site's current absence.",
                "grapevine_script_site_absence_seconds",
                "s",
            ),
            panel(
                "Time without a site",
                "Total training time without each site's data.",
                "grapevine_script_site_missing_seconds_total",
                "s",
            ),
            panel(
                "Steps without a site",
                "Total number of steps without each site's data.",
                "grapevine_script_site_missing_steps_total",
                "none",
            ),
        ],
    )
