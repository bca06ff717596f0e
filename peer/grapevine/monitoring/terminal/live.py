"""Show a running cluster, as a live table or as lines, and the summary at the end of a run."""

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from statistics import fmean
from typing import Any, Self

from rich import filesize
from rich.console import Console, Group
from rich.live import Live
from rich.padding import Padding
from rich.panel import Panel
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from grapevine.balancing.gossip_advice import SlowEdge, edge_advice, scaling_advice
from grapevine.gossip.algorithms import traits_of
from grapevine.members.anomaly import Screened, format_share
from grapevine.members.validation import Validation, metric_name
from grapevine.monitoring.report.divergence import has_stopped_improving
from grapevine.monitoring.report.observation import Observation
from grapevine.monitoring.terminal.console import Reporter, results_text, validation_text
from grapevine.monitoring.terminal.numbers import value_text
from grapevine.monitoring.terminal.progress import BestProgress, ProgressRow, RunProgress
from grapevine.monitoring.terminal.table import (
    Row,
    Screen,
    by_reason,
    on_topology,
    update_rows,
    warnings_in,
)
from grapevine.options.config import Config
from grapevine.wire.gossip_pb2 import STATE_RESTING, StatusReply

#: The loss of a model over time.
type Curve = Sequence[Observation]
#: Maximum number of lost peers for which the summary gives a reason.
MAX_LOST = 3
#: The summary names a peer whose share of the samples or of the updates is below this fraction of an equal share.
SMALL_SHARE = 0.75
#: The summary shows a staleness above this number, and above twice the number of peers. A parameter server causes about one per peer.
HIGH_STALENESS = 8
#: The summary counts the rounds that ended for these reasons.
STALLED = ("timeout", "missed")
#: How often a line or a JSON event shows the progress.
EVERY_SECONDS = 2.0
#: If the evaluation of the loss takes longer than this, `ProgressView` prints a line without the loss. So the user sees that the run
#: continues.
SILENT_SECONDS = 10.0
BLOCKS = " ▁▂▃▄▅▆▇█"
#: The text with which the model is described if the run has a parameter server.
SERVER_MODEL = "the parameter server's model"
ALONE = "one machine"


class ProgressView(Reporter):
    """Shows the progress of a run every two seconds: as a line in a file or a pipe, or as a JSON event."""

    def __init__(self, console: Console, config: Config) -> None:
        super().__init__(console)
        self._config = config
        self._next = 0.0
        self._shown_at = math.inf
        self._seconds = self._round = 0.0  # of the last line

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        return None

    def note(self, message: str) -> None:
        """Print a message that stays visible."""
        self.emit(message, "said", style="dim")

    def show_status(self, message: str) -> None:
        """Show what the launcher is doing. The next call may replace the message."""
        self.note(message)

    def ready(self, address: str) -> None:
        """Announce that all peers are training, with the address of one of them for local clients."""
        peers = self._config.peers
        who, them = ("1 peer trains", "it") if peers == 1 else (f"{peers} peers train", "them")
        hint = "" if self.as_json else f"; to watch {them} in another terminal: grapevine top {address}"
        self.emit(f"{who}{hint}", "ready", style="dim", address=address, peers=peers)
        self._shown_at = time.monotonic()

    def show(self, curve: Curve, statuses: Sequence[StatusReply | None], alone: Curve = ()) -> None:
        """Show the cluster's loss, the peers' statuses, and the loss of the single-machine baseline `alone`."""
        answering = [status for status in statuses if status is not None]
        if not curve or curve[-1].seconds < self._next:
            self._show_without_loss(answering)
            return
        seen = curve[-1]
        self._next = seen.seconds + EVERY_SECONDS
        self._shown_at = time.monotonic()
        is_newer = seen.seconds > self._seconds
        newest = max([seen.rounds, *(status.round for status in answering)])
        if is_newer and newest < self._round and self._config.method.shares_batches:
            self.note(f"the run continues with an older model, because no remaining peer has round {self._round:.0f}")
            self._round = 0.0
        if seen.seconds >= self._seconds and seen.rounds >= self._round:
            line = self._advance(seen.seconds, seen.rounds)
        else:  # a line was printed during the evaluation
            line = self._advance(max([seen.seconds, *(status.seconds for status in answering)]), newest)
        line += f"  loss {value_text('loss', seen.loss):>7}"
        if seen.rounds != self._round:
            line += f" in round {seen.rounds:.0f}"
        facts: dict[str, Any] = {**asdict(seen), "idle_fraction": None, "answering": len(answering)}
        if len(statuses) != 1 and not self._config.method.shares_batches:  # otherwise all peers have the same model
            line += f"  consensus distance {seen.consensus_distance:7.4f}"
        if answering:
            facts["idle_fraction"] = idle = fmean(status.idle_fraction for status in answering)
            line += f"  idle {idle:4.0%}"
        if gain := gain_of(answering):
            line += f"  speedup {gain:.1f}"
        if alone:
            facts |= {"seconds_alone": alone[-1].seconds, "loss_alone": alone[-1].loss}
            line += f"  one machine alone {value_text('loss', alone[-1].loss):>7} after {alone[-1].seconds:.1f} s"
        progress, best = RunProgress.of(answering, self._config), BestProgress.of(answering)
        line = "  ".join([line, *progress.words(self._config), *best.words(self._config)])
        facts |= progress._asdict() | best._asdict()
        self.emit(line, "progress", **facts)

    def _show_without_loss(self, statuses: Sequence[StatusReply]) -> None:
        if not statuses or time.monotonic() < self._shown_at + SILENT_SECONDS:
            return
        self._shown_at = time.monotonic()
        line = self._advance(max(status.seconds for status in statuses), max(status.round for status in statuses))
        words = RunProgress.of(statuses, self._config).words(self._config)
        words += BestProgress.of(statuses).words(self._config)
        if losses := [status.train_loss for status in _working(statuses) if math.isfinite(status.train_loss)]:
            words.insert(0, f"batch loss {value_text('loss', fmean(losses))}")
        self.note("  ".join([line, *words]))

    def _advance(self, seconds: float, round: float) -> str:
        """Return the start of a line. Its time and round do not decrease, even if the leading peer has not answered."""
        self._seconds, self._round = max(self._seconds, seconds), max(self._round, round)
        return f"{self._seconds:7.1f} s  round {self._round:6.0f}"

    def show_summary(self, report: Mapping[str, Any]) -> None:
        """Print the summary of a run, or log all values of the report that describe the whole run."""
        if not self.as_json:
            self.console.print(summary(report, self._config.target_loss))
            return
        facts: dict[str, Any] = {
            name: value for name, value in report.items() if isinstance(value, bool | int | float | str | None)
        }
        for message in advice(report):
            self.note(message)
        ended = report["error"] or report["stop_reason"]
        self.emit(f"the run ended after {report['wall_seconds']:.1f} s: {ended}", "summary", **facts)


def reason_of(statuses: Sequence[StatusReply | None]) -> str:
    """Return a message that names the bottleneck, or "" if the run scales well."""
    reason = _busiest(statuses).gain_reason
    return reason and f"the speedup is limited because {reason}"


def gain_of(statuses: Sequence[StatusReply | None]) -> float:
    """Return the speedup over the fastest single machine, or 0 if it is unknown."""
    return _busiest(statuses).further.get("gain", 0.0)


def _working(statuses: Sequence[StatusReply | None]) -> list[StatusReply]:
    """Return the statuses of the peers that are not idle. The measurements of an idle peer are old."""
    return [status for status in statuses if status is not None and status.state != STATE_RESTING]


def _busiest(statuses: Sequence[StatusReply | None]) -> StatusReply:
    return max(_working(statuses), key=lambda of: _rank(of.further.get("gain", 0.0), of.samples), default=StatusReply())


def _rank(gain: float, samples: int) -> tuple[bool, int]:
    """Rank how reliable a peer's speedup estimate is. An idle peer reports 1, and overhead dominates a small shard."""
    return gain > 1, samples


class LiveView(ProgressView):
    """Shows a table of the peers in the terminal, and updates it four times a second."""

    def __init__(self, console: Console, config: Config) -> None:
        super().__init__(console, config)
        self._rows: dict[int, Row] = {}
        self._validation = ""
        self._live = Live(
            Spinner("dots", Text("loading ...", style="dim")), console=console, refresh_per_second=4, transient=True
        )

    def __enter__(self) -> Self:
        self._live.__enter__()
        return self

    def __exit__(self, *exc: object) -> None:
        self._live.__exit__(None, None, None)

    def show_status(self, message: str) -> None:
        self._live.update(Spinner("dots", Text(message, style="dim")))

    def show_validation(self, seen: Validation, config: Config) -> None:
        self._validation = validation_text(seen, config)

    def show(self, curve: Curve, statuses: Sequence[StatusReply | None], alone: Curve = ()) -> None:
        update_rows(self._rows, dict(enumerate(statuses)))
        header = progress_text(self._config, curve, alone)
        if self._validation:
            header.append(f"\n{self._validation}")
        if best := BestProgress.of(statuses).words(self._config):
            header.append(f"\n{'; '.join(best)}")
        if gain := gain_of(statuses):
            header.append(f"\n{len(statuses)} peers: speedup {gain:.1f} over the fastest single machine")
        if reason := reason_of(statuses):
            header.append(f"\n{reason}", style="dim")
        for warning in warnings_in(statuses):
            header.append(f"\n{warning}", style="red")
        bar = ProgressRow(RunProgress.of(statuses, self._config), self._config)
        self._live.update(Group(bar, Screen(header, self._rows.values(), spare=2)))


def describe(config: Config) -> str:
    """Return one line with the most important options of a run."""
    words = {"barrier": "blocking", "first": "non-blocking", "none": "non-blocking"}
    how = (
        "waiting for all sites"
        if config.waits_for_sites
        else words.get(config.closing, f"non-blocking ({config.closing})")
    )
    stragglers = f", stragglers {' '.join(config.straggler)}" if config.straggler else ""
    scenario = f", scenario {config.scenario}" if config.scenario != "none" else ""
    wire = f", {config.wire_dtype} on the wire" if config.wire_dtype not in (None, "fp32") else ""
    where = f"{config.peers} peers, {config.algorithm} {on_topology(config.topology)}, {how}"
    where += f", batches of {config.batch_size} per peer"
    if config.peers == 1:
        where = f"1 peer, {config.algorithm}, batches of {config.batch_size} samples"
    elif config.method.shares_batches:
        where = f"{config.peers} peers share batches of {config.step_samples} samples"
    return f"{where}{wire}{scenario}{stragglers}, task {config.task}"


def headline(config: Config, curve: Curve) -> Text:
    """Return a line with the most important options of the run, followed by the text of `progress_text`."""
    return Text(describe(config) + "\n", style="dim").append_text(progress_text(config, curve))


def progress_text(config: Config, curve: Curve, alone: Curve = ()) -> Text:
    """Return the time, loss and sparkline of the cluster, and of the single-machine baseline on the same axes."""
    if not curve:
        return Text("the model is not evaluated yet", style="not dim")
    name, points = model_name(config.algorithm), [*curve, *alone]
    target = f"  target {config.target_loss:g}" if config.target_loss is not None else ""
    width = max(len(name), len(ALONE)) if alone else 0
    text = _progress_line(name.ljust(width), curve, points).append(target)
    if alone:
        text.append("\n").append_text(_progress_line(ALONE.ljust(width), alone, points))
    return text


def _progress_line(name: str, curve: Curve, points: Curve) -> Text:
    """Return the time, loss and sparkline of one curve, with axes scaled to fit `points`."""
    text = Text(style="not dim")
    text.append(f"{curve[-1].seconds:6.1f} s  ", style="bold")
    text.append(f"loss of {name} ")
    text.append(f"{value_text('loss', curve[-1].loss)} ", style="bold")
    return text.append(_sparkline(curve, points), style="cyan")


def model_name(algorithm: str) -> str:
    """Return the name of the model that is the result of a run, as in "the mean model"."""
    kind = traits_of(algorithm)
    return "the model" if kind.shares_batches else SERVER_MODEL if kind.has_parameter_server else "the mean model"


def _sparkline(curve: Curve, points: Curve, width: int = 26) -> str:
    """Draw a curve as a logarithmic sparkline, with axes scaled to fit `points`."""
    logs = [math.log(seen.loss) for seen in points if math.isfinite(seen.loss) and seen.loss > 0]
    low, high = min(logs, default=0.0), max(logs, default=0.0)
    last = max(seen.seconds for seen in points) or 1.0
    blocks = {
        int((width - 1) * seen.seconds / last): BLOCKS[1 + round(7 * (math.log(seen.loss) - low) / (high - low or 1.0))]
        for seen in curve
        if math.isfinite(seen.loss) and seen.loss > 0
    }
    line = ""
    for column in range(max(blocks, default=-1) + 1):
        line += blocks.get(column, line[-1:] or " ")
    return line


def summary(report: Mapping[str, Any], target: float | None) -> Panel:
    """Return the summary of a report (docs/reference/report.md), without its error, which is printed to standard error."""
    table = Table(box=None, show_header=False, padding=(0, 1))
    table.add_column(style="dim")
    table.add_column(justify="right", style="bold")
    table.add_column(style="dim")
    seconds, error = report["seconds_to_target"], report["error"]
    faults = [*_faults(report)]
    results = *_best(report), *_models(report), *_length(report, target)
    for row in (*results, *_lost(report), *faults, *_withheld(report), *_problems(report), *_costs(report)):
        table.add_row(*row)
    is_clean = not faults and (target is None or seconds is not None)
    style = "red" if error is not None else "green" if is_clean else "yellow"
    gain = [Text(f"\n {text}", style="bold")] if (text := gain_text(report)) else []
    shown = Group(table, *gain, *(Padding(Text(message), (0, 1), expand=False) for message in advice(report)))
    return Panel.fit(shown, title="grapevine", title_align="left", border_style=style)


#: A row of the summary: a name, a value and an explanation.
type SummaryRow = tuple[str, str | Text, str | Text]


def _best(report: Mapping[str, Any]) -> Iterator[SummaryRow]:
    """Yield the monitored value of the best model, with the other results of its validation."""
    if not (best := report["best"]):
        return
    name, key = best["monitor"], (best["round"], best["samples"])
    found = (Validation.from_dict(each) for each in report["validations"] if (each["round"], each["samples"]) == key)
    others = {other: value for seen in found for other, value in seen.values().items()}
    others |= best.get("values", {})  # the report of a resumed run lacks the earlier validations
    others.pop(name := metric_name(name, others) or name, None)
    note = f"test {name} in round {best['round']}" + (f"; {results_text(others)}" if others else "")
    yield "best model", value_text(name, best["value"]), note


def _lost(report: Mapping[str, Any]) -> Iterator[SummaryRow]:
    """Yield the number of lost peers, with the reasons for the first of them."""
    lost = [f"peer {peer}: {how.removeprefix(f'peer {peer}: ')}" for peer, how in report["lost"].items()]
    more = len(lost) - MAX_LOST
    others = [f"and {more} other{'s' if more > 1 else ''}"] if more > 0 else []
    if lost:
        number = Text(f"{len(lost)} of {report['config']['peers']}", style="red")
        yield "peers lost", number, Text("\n".join([*lost[:MAX_LOST], *others]))


def _faults(report: Mapping[str, Any]) -> Iterator[SummaryRow]:
    if faults := [row["fault"] for row in report["peers"] if row.get("fault")]:
        number = Text(f"{len(faults)} of {report['config']['peers']}", style="red")
        yield "faulty peers", number, Text("\n".join(faults[:MAX_LOST]))


def _withheld(report: Mapping[str, Any]) -> Iterator[SummaryRow]:
    """Yield the largest share of a peer's updates that the quarantine withheld, with details on the most affected peers."""
    config = report["config"]
    names = "withheld_fraction", "updates_limited", "updates_large", "max_update_ratio", "updates_shortened"
    if not (report["peers"] and config["quarantine"]) or traits_of(config["algorithm"]).shares_batches:
        return
    peers = sorted(((Screened(*(row[name] for name in names)), row["peer"]) for row in report["peers"]), reverse=True)
    lines = [each.describe(f"peer {peer}") for each, peer in peers if each.is_notable]
    if len(lines) > MAX_LOST:
        lines[MAX_LOST:] = [f"and {len(lines) - MAX_LOST} more; --report lists all peers"]
    share = Text(format_share(peers[0][0].withheld), style="yellow" if lines else "")
    count = sum(each.num_shortened for each, _ in peers)
    if lines or count:
        shortened = f"{count:,} large step{' was' if count == 1 else 's were'} shortened"
        yield "withheld updates", share, Text("\n".join(lines) or shortened)


def _length(report: Mapping[str, Any], target: float | None) -> Iterator[SummaryRow]:
    """Yield how long the run has trained, and why it has ended."""
    if target is not None:
        seconds = report["seconds_to_target"]
        reached = f"{seconds:.1f} s" if seconds is not None else "not reached"
        yield "target loss", reached, f"to {target:g}, from the moment the last peer was ready"
    ended = "" if report["error"] is not None else f"; {report['stop_reason']}"
    yield "wall time", f"{report['wall_seconds']:.1f} s", f"after {report['start_seconds']:.1f} s to start{ended}"
    if report.get("epochs") is not None:
        yield "epochs", f"{report['epochs']:.2f}", ""
    if report["peers"]:
        yield "samples", f"{report['samples']:,}", f"in {known(report['rounds'])} rounds"


def _problems(report: Mapping[str, Any]) -> Iterator[SummaryRow]:
    """Yield those counters of the rounds that show a problem."""
    config = report["config"]
    if not report["peers"] or config["peers"] == 1:
        return
    if stalled := {reason: count for reason, count in report["rounds_by_reason"].items() if reason in STALLED}:
        yield "stalled rounds", f"{sum(stalled.values()):,}", f"all peers together closed {by_reason(stalled)}"
    if (report["max_staleness"] or 0) > max(HIGH_STALENESS, 2 * config["peers"]):
        yield "staleness", str(report["max_staleness"]), "updates at most, for a gradient"
    has_common_data = traits_of(config["algorithm"]).shares_batches and config["partition"] == "iid"
    if report["least_share"] is not None and report["least_share"] < SMALL_SHARE and not has_common_data:
        which = f"weight of peer {report['least_share_peer']}'s data in the updates, relative to an equal share"
        yield "min data share", f"{report['least_share']:.0%}", which
    if report["wasted_fraction"]:  # with backup workers, the parameter server drops the gradients that arrive last
        yield (
            "wasted work",
            f"{report['wasted_fraction']:.1%}",
            "of all gradients were dropped, because they were late",
        )


def _models(report: Mapping[str, Any]) -> Iterator[SummaryRow]:
    config = report["config"]
    name = model_name(config["algorithm"]) if config["peers"] > 1 else "the model"
    servers = [row for row in report["peers"] if row["peer"] == config.get("head")]
    if name == SERVER_MODEL and (not servers or servers[0]["consensus_distance"] is None):
        name = "mean of the workers; the parameter server died"
    elif report["best"]:
        name = "the final model"
    if report.get("test_loss") is not None:
        yield "test loss", value_text("loss", report["test_loss"]), f"{name}, {_share_of(report, 'test', 'test')}"
    if report["test_accuracy"] is not None:
        yield "test accuracy", f"{report['test_accuracy']:.1%}", f"{name}, {_share_of(report, 'test', 'test')}"
    if report["worst_peer_test_accuracy"] is not None and not _has_one_model(config):
        yield "", f"{report['worst_peer_test_accuracy']:.1%}", "worst peer"
    for metric, value in report["metrics"].items():
        yield metric, value_text(metric, value), name
    if report["train_loss"] is None and report["stop_reason"] == "interrupted":
        yield "train loss", known(None), "interrupted before it was evaluated"
    if report["train_loss"] is not None:
        yield (
            "train loss",
            value_text("loss", report["train_loss"]),
            f"{name}, {_share_of(report, 'train', 'training')}",
        )


def _scales_rate(report: Mapping[str, Any]) -> bool:
    return bool(report["plan"] and report["plan"]["scale_lr"]["value"])


def _has_one_model(config: Mapping[str, Any]) -> bool:
    return config["peers"] == 1 or traits_of(config["algorithm"]).shares_batches


def _share_of(report: Mapping[str, Any], name: str, adjective: str) -> str:
    """Describe how many samples of the data set `name` ("train" or "test") were evaluated."""
    evaluated, available = report[f"evaluated_{name}_samples"], report[f"{name}_samples"]
    if evaluated and available is None:
        return f"first {evaluated:,} {adjective} samples"
    return f"whole {adjective} set" if evaluated == available else f"{evaluated:,} of {available:,} {adjective} samples"


def _costs(report: Mapping[str, Any]) -> Iterator[SummaryRow]:
    if report["consensus_distance"] is not None and not _has_one_model(report["config"]):
        yield "consensus distance", f"{report['consensus_distance']:.4f}", "between the peers' models"
    if report["peers"] and _scales_rate(report) and not _has_one_model(report["config"]):
        scale = max(report["peers"], key=lambda row: row["rounds"])["mean_learning_rate_scale"]
        yield "learning rate", f"x {scale:.2f}", "on average, set by --scale-lr"
    if report["peers"]:
        yield "idle time", f"{report['idle_fraction']:.1%}", "of the trainers' time"
    if report["peers"] and report["config"]["peers"] > 1:
        yield "bytes sent", filesize.decimal(report["bytes_sent"]), "by all peers"


def advice(report: Mapping[str, Any]) -> list[str]:
    """Return the messages about what limits the speedup of gossip: the slowest edge, and the learning rate."""
    config = report["config"]
    if report["error"] is not None or not report["rounds"]:
        return []
    edges = (
        SlowEdge(
            row["peer"],
            row["slow_edge_neighbor"],
            row["slow_edge_rounds"],
            row["slow_edge_cause"],
            row.get("outer_momentum", 0),
        )
        for row in report["peers"]
        if row.get("slow_edge_cause")
    )
    slowest = max(edges, key=lambda edge: edge.rounds, default=None)
    messages = [edge_advice(slowest, config)]
    has_model = report["train_loss"] is not None
    if has_model and not (_scales_rate(report) or has_stopped_improving(report)):
        num_batches = report["samples"] / (report["rounds"] * config["batch_size"])
        messages.append(scaling_advice(num_batches, config, slowest))
    return [message for message in messages if message]


def gain_text(report: Mapping[str, Any]) -> str:
    """Return how much time the cluster saved against its fastest machine alone (`up --alone`), and which peer contributed little."""
    samples = {row["peer"]: row["samples"] for row in report["peers"] if row["samples_started"]}
    total = sum(samples.values())
    if len(samples) < 2 or not total:
        return ""
    least = min(samples, key=lambda peer: samples[peer])
    is_small = samples[least] < SMALL_SHARE * total / len(samples)
    contributed = f"; peer {least} contributed {samples[least] / total:.0%} of the samples" if is_small else ""
    loss, seconds, alone = (report[f"compared_{name}"] for name in ("loss", "seconds", "seconds_alone"))
    if (
        loss is None
        and traits_of(report["config"]["algorithm"]).shares_batches
        and (gain := speed_up(report)) is not None
    ):
        return f"{len(samples)} peers: speedup {gain:.1f} over the fastest single machine{contributed}"
    if loss is None:
        return contributed and f"{contributed.removeprefix('; ')}, the least of {len(samples)} peers"
    gained = "saved" if seconds <= alone else "lost"
    return (
        f"{len(samples)} peers {gained} {duration(abs(alone - seconds))} compared with the fastest single machine{contributed}\n"
        f" loss {loss:.3g} after {duration(seconds)} instead of {duration(alone)}"
    )


def speed_up(report: Mapping[str, Any]) -> float | None:
    """Return the speedup over the fastest peer alone, or None if it is unknown.

    Real peers measure it. Simulated steps consist only of computation and communication, so it follows from their throughput.
    """
    if measured := max(report["peers"], key=lambda row: _rank(row.get("gain", 0.0), row["samples"])).get("gain"):
        return float(measured)
    rates = [row["samples"] / row["seconds_computing"] for row in report["peers"] if row["seconds_computing"]]
    if not any(rates) or not report["wall_seconds"]:
        return None
    return float(report["samples"] / report["wall_seconds"] / max(rates))


def duration(seconds: float) -> str:
    """Return a duration as text: 0.8 s, 42 s or 1 min 40 s."""
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes} min {rest} s" if minutes else f"{rest} s"


def known(value: object) -> str:
    return "–" if value is None else str(value)
