"""Declare every Prometheus metric of a peer: its name, type, meaning and labels, and how to read its value.

Some statistics of the peer are metrics too; monitoring/report/figures.py declares them. Metrics without a function `read` are counted by
`PeerMetrics` (prometheus_metrics.py). `python bench/pages/metrics_page.py` writes docs/reference/metrics.md from the declarations.

Each value of a label needs memory in Prometheus. So the values must be fixed names or ids of peers, and no free text.
"""

import math
import platform
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final, Protocol

import torch

from grapevine.assembly.parts import in_effect
from grapevine.gossip.core.algorithm import Algorithm
from grapevine.gossip.core.algorithm_metrics import AlgorithmMetric
from grapevine.gossip.core.broadcast import Broadcast
from grapevine.gossip.core.coordination import Coordination, Status
from grapevine.members.absence import Absence
from grapevine.members.findings import finding_of
from grapevine.members.health import REASONS
from grapevine.members.links import ROUTES, LinkStatus
from grapevine.members.records import State
from grapevine.members.script_status import BOTTLENECKS, STATES, TIME_PARTS, ScriptStatus
from grapevine.members.validation import Best, Validation
from grapevine.monitoring.report.edge_rates import MAX_LABELS, OTHER, EdgeRates
from grapevine.monitoring.report.figures import CLOSE_REASONS, Measured, PeerSummary
from grapevine.monitoring.report.totals import Exchanges, Totals
from grapevine.options.config import Config
from grapevine.options.plug_in_options import declarations
from grapevine.system.version import __version__
from grapevine.transport.base import Traffic, Transport
from grapevine_topology import Schedule


class Validates(Protocol):
    """What the metrics read of a `Validator` (tasks/validation/validator.py)."""

    @property
    def seconds(self) -> tuple[float, int] | None: ...

    @property
    def best(self) -> Best | None: ...

    @property
    def shown(self) -> Validation | None: ...


@dataclass(frozen=True, slots=True)
class MeteredPeer:
    """The components of a running peer that its metrics read. Nothing takes a lock, so a scrape never waits for training.

    Attributes:
        trainer: Where gradients are computed, with `--trainer auto` resolved.
        broadcast: The broadcast links, if the algorithm uses them.
        state: Returns the peer's state.
        measure: Returns the measurements for the statistics declared in `PeerSummary`.
        deadline: Returns the exchange timeout for a neighbour, in seconds.
        link: Returns the status of the link to a neighbour.
        fates: Chunk counts by outcome, such as "finished" or "redone".
        validator: Has the validations of a task.
        script: Returns the script's status, or None for a task.
        is_elastic: Whether any number of peers may join, so that empty slots do not count as missing peers.
        problems: Returns why the peer is unhealthy: descriptions by reason.
    """

    config: Config
    schedule: Schedule
    trainer: str
    coordination: Coordination
    broadcast: Broadcast | None
    totals: Totals
    exchanges: Exchanges
    state: Callable[[], str]
    measure: Callable[[], Measured]
    deadline: Callable[[int], float]
    transport: Transport
    link: Callable[[int], LinkStatus]
    edge_rates: EdgeRates
    fates: Mapping[str, int]
    validator: Validates | None
    script: Callable[[], ScriptStatus | None] = lambda: None
    is_elastic: bool = False
    problems: Callable[[], Mapping[str, str]] = dict
    checkpoint_age: Callable[[], float | None] = lambda: None

    @property
    def neighbors(self) -> tuple[int, ...]:
        return self.schedule.links(self.coordination.round, self.coordination.peer)

    @property
    def traffic(self) -> Mapping[int, Traffic]:
        return self.transport.traffic()

    @property
    def evaluated(self) -> Validation | None:
        return None if self.validator is None else self.validator.shown

    @property
    def best(self) -> Best | None:
        return None if self.validator is None else self.validator.best


#: A metric's value, a mapping from label values to values, or None if it is absent. A summary's values are (sum, count) pairs.
Values = float | tuple[float, int] | Mapping[Any, float | tuple[float, int]] | None


@dataclass(frozen=True, slots=True, eq=False)
class Metric:
    """The declaration of one metric.

    Attributes:
        name: The name in queries. It ends with the unit and, for counters, `_total`.
        labels: A description of each label's values.
        read: Returns the current values.
        first: Label values to initialize to 0. Prometheus sees no increase if a counter first appears with the value 1.
        buckets: Upper bounds of the histogram buckets, without +Inf.
        is_summary: Whether the metric exports the sum and count of its observations.
    """

    name: str
    help: str
    labels: Mapping[str, str] = field(default_factory=dict)
    read: Callable[[MeteredPeer], Values] | None = None
    first: tuple[object, ...] = ()
    buckets: tuple[float, ...] = ()
    is_summary: bool = False

    @property
    def kind(self) -> str:
        """The Prometheus metric type. An info metric is always 1 and carries its data in labels."""
        if self.name.endswith(("_total", "_info")):
            return "counter" if self.name.endswith("_total") else "info"
        return "summary" if self.is_summary else "histogram" if self.buckets else "gauge"


def metrics_of(figures: type[PeerSummary]) -> list[Metric]:
    """Return the metrics declared by the fields of a summary class."""

    def declare(name: str, meaning: str, source: Callable[[Measured], float]) -> Metric:
        def read(peer: MeteredPeer) -> float | None:
            value = source(peer.measure())
            return None if math.isnan(value) else value

        return Metric(name, meaning, read=read)

    shown = (figure.metadata for figure in fields(figures) if figure.metadata["metric"])
    return [declare(figure["metric"], figure["meaning"], figure["source"]) for figure in shown]


def plug_in_metrics(algorithm: Algorithm) -> list[Metric]:
    """Return the metrics that the class of an algorithm declares."""

    def declare(name: str) -> Metric:
        own: AlgorithmMetric = getattr(algorithm, name)
        return Metric(f"grapevine_plugin_{name}{own.suffix}", own.help, read=lambda peer: own.value)

    return [*map(declare, declarations(type(algorithm), AlgorithmMetric))]


def _chosen(state: str, among: Iterable[str]) -> dict[str, float]:
    """Return 1 for the current state, and 0 for each other one."""
    return {other: float(other == state) for other in among}


_ROUND_SECONDS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 100.0)
_LAG_SECONDS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
_NEIGHBOR: Final = {"neighbor": "id of a neighbour"}
_EDGE: Final = {"neighbor": f"id of a neighbour, or {OTHER} for all after the first {MAX_LABELS}"}
_SITE: Final = {"site": "id of the peer of that site"}
CLOSED_KINDS: Final = ("new", "known", "stale", "future", "own")
DROPS: Final = (
    *("truncated", "tag", "length", "dtype", "range", "size", "order", "duplicate", "stale"),
    *("late", "control", "closed", "member", "early", "message", "oversized", "local", "token", "silent"),
)
#: The reasons for a refused connection, in addition to the options that can differ. A remote peer can send any text as the reason. All
#: other texts are counted as "other".
REFUSALS: Final = (
    *("run", "num_peers", "fingerprint", "peer", "hello", "protocol", "duplicate", "certificate", "data", "secret"),
    "problem",
    "revoked",
    "run_id",
    "evicted",
    "forwarding",
    "other",
)
#: Labels on every series, which identify the peer. Prometheus only adds the address, which a later peer may reuse.
EVERYWHERE: Final = {"run": "name of the run (--run)", "peer": "id of the scraped peer"}
OPTIONS: Final = ("algorithm", "topology", "task", "closing", "in_flight", "weighting", "wire_dtype", "trainer")

ACTIVITIES: Final = ("computing", "waiting", "exchanging", "mixing", "other")


def _options(peer: MeteredPeer) -> Values:
    options = in_effect(peer.config).model_copy(update={"trainer": peer.trainer})
    return {(options.peers, *(getattr(options, name) for name in OPTIONS)): 1}


def _samples(peer: MeteredPeer) -> Values:
    samples = peer.measure().samples
    return {
        "applied": peer.totals.samples,
        **{fate: getattr(samples, fate) for fate in ("redone", "nonfinite", "dropped", "abandoned")},
    }


def _waited(peer: MeteredPeer) -> Values:
    waited = {"waiting": peer.totals.waited_for, "exchanging": peer.exchanges.waited}
    return {
        (other, activity): seconds.get(other, 0.0)
        for activity, seconds in waited.items()
        for other in {*peer.neighbors, *seconds}
    }


def _peers(peer: MeteredPeer) -> Values:
    numbers = Counter(map(peer.coordination.status, range(peer.coordination.members.num_slots)))
    if peer.is_elastic:
        del numbers[Status.ABSENT]
    return {status: numbers[status] for status in Status}


def _rounds_behind(peer: MeteredPeer) -> Values:
    """Return the lag behind the most advanced peer. Prometheus cannot derive it, because it scrapes peers at different times."""
    own = peer.coordination
    rounds = [held.member.round for other, held in own.members.held.items() if own.is_alive(other)]
    return max([own.round, *rounds]) - own.round


def _of_script(read: Callable[[ScriptStatus], Values]) -> Callable[[MeteredPeer], Values]:
    """Return the function that reads a metric which only scripts have."""
    return lambda peer: None if (script := peer.script()) is None else read(script)


def _recomputed(peer: MeteredPeer) -> Values:
    script = peer.script()
    return None if script is None else dict.fromkeys(peer.coordination.members.held, 0) | dict(script.recomputed)


def _of_sites(read: Callable[[Absence], float]) -> Callable[[MeteredPeer], Values]:
    """Return the function that reads a metric with a value for each site. Only scripts with private data have it."""

    def values(peer: MeteredPeer) -> Values:
        if peer.config.partition != "own" or (script := peer.script()) is None:
            return None
        return dict.fromkeys(range(peer.config.peers), 0.0) | {each.site: read(each) for each in script.missing}

    return values


def _fault(peer: MeteredPeer) -> Values:
    own = peer.coordination.members.own
    if own.anomaly is None or (finding := finding_of(own)) is None:
        return {("none", "none"): 0.0}
    return {(finding.verdict, own.anomaly.reason): 1.0}


#: All metrics by section.
SECTIONS: Final[dict[str, list[Metric]]] = {"Training": metrics_of(PeerSummary)}

SECTIONS["Run information"] = [
    Metric(
        "grapevine_build_info",
        "The versions of this peer's software",
        {"version": "version of Grapevine", "python": "version of Python", "torch": "version of PyTorch"},
        read=lambda peer: {(__version__, platform.python_version(), torch.__version__): 1},
    ),
    Metric(
        "grapevine_run_info",
        "The options of the run",
        {
            "peers": "number of peers",
            **{name: f"--{name.replace('_', '-')}" for name in OPTIONS},
            "trainer": "what computes the gradients: thread or process",
        },
        read=_options,
    ),
    Metric(
        "grapevine_state",
        "1 for the current state of this peer, 0 for the other states",
        {
            "state": "starting, ready, training, resting, finished, draining. Ready: waiting for training to start. Resting: idle, "
            "because steps are faster without this peer. Finished: done training, but still serving other peers. Draining: "
            "closing connections before it exits"
        },
        read=lambda peer: _chosen(peer.state(), (*(state.name.lower() for state in State), "resting")),
    ),
]

SECTIONS["Health"] = [
    Metric(
        "grapevine_unhealthy",
        "1 while this peer has the problem, otherwise 0",
        {"reason": f"{', '.join(REASONS)}. The monitoring guide explains them"},
        read=lambda peer: {reason: float(reason in peer.problems()) for reason in REASONS},
    ),
    Metric(
        "grapevine_checkpoint_age_seconds",
        "Seconds since the last checkpoint of this process, or since its first round if it has none. Needs --checkpoint",
        read=lambda peer: peer.checkpoint_age(),
    ),
]

SECTIONS["Scripts"] = [
    Metric(
        "grapevine_script_info",
        "Where the script of this peer runs",
        {"host": "host name", "device": "device of the trained parameters; absent before the first step"},
        read=_of_script(lambda script: {(script.host, script.device): 1}),
    ),
    Metric(
        "grapevine_script_ranks",
        "Processes that train for this peer: the world size of a site with grapevine.Gossip, and 1 for any other script",
        read=_of_script(lambda script: script.ranks or 1),
    ),
    Metric(
        "grapevine_script_state",
        "1 for the current state of the script, 0 for the other states",
        {"state": f"{', '.join(STATES)}. The monitoring guide explains them"},
        read=_of_script(lambda script: _chosen(script.state, STATES)),
    ),
    Metric(
        "grapevine_script_part_ratio",
        "Shard size: the fraction of the batch that this peer computes (in the largest forward pass, with the default engine). 1 on all "
        "peers means that nothing is sharded",
        read=_of_script(lambda script: script.part),
    ),
    Metric(
        "grapevine_script_gain_limit",
        "1 for the main bottleneck, 0 for the others. All are 0 if the speedup (grapevine_gain_ratio) is at least 75 % of the number of "
        "peers",
        {"limit": ", ".join(f"{name} ({text})" for name, text in BOTTLENECKS.items())},
        read=_of_script(lambda script: _chosen(script.limit, BOTTLENECKS)),
    ),
    Metric(
        "grapevine_script_seconds_total",
        "Time breakdown of the script. The categories sum to the time since the command started. Default engine only",
        {"part": ", ".join(f"{name} ({text})" for name, text in TIME_PARTS.items())},
        read=_of_script(lambda script: dict(script.time_parts) or None),
    ),
    Metric(
        "grapevine_script_recomputed_rows_total",
        "Samples that this peer recomputed because another peer's result was late, missing or wrong",
        {"owner": "id of that peer"},
        read=_recomputed,
    ),
    Metric(
        "grapevine_script_progress_ratio",
        "Fraction of the training that is complete. Requires Trainer, Lightning, Ignite, or a tqdm bar around the steps",
        read=_of_script(lambda script: script.progress if script.counter else None),
    ),
    Metric(
        "grapevine_script_remaining_seconds",
        "Estimated seconds until training ends, based on recent progress",
        read=_of_script(lambda script: None if math.isnan(script.seconds_left) else script.seconds_left),
    ),
    Metric(
        "grapevine_script_site_absence_seconds",
        "Duration of a site's current absence from federated training; 0 while it participates. Only with --partition own",
        _SITE,
        read=_of_sites(lambda absence: absence.last_seconds if absence.cause else 0.0),
    ),
    Metric(
        "grapevine_script_site_missing_seconds_total",
        "Seconds of training without a site's data. Only with --partition own",
        _SITE,
        read=_of_sites(lambda absence: absence.seconds),
    ),
    Metric(
        "grapevine_script_site_missing_steps_total",
        "Training steps without a site's data. Only with --partition own",
        _SITE,
        read=_of_sites(lambda absence: absence.steps),
    ),
]

SECTIONS["Rounds"] = [
    Metric(
        "grapevine_rounds_total",
        "Finished rounds, by the reason why they ended. Quota: this peer finished its batch. Word: a message of another peer ended the "
        "round. Quorum, deadline, barrier: the policy of --closing ended it. Missed: the model did not arrive, so this peer computed "
        "nothing. Gradient: the parameter server of async-sgd applied a gradient. Timeout: the round made no progress for --round-timeout",
        {"reason": ", ".join(CLOSE_REASONS)},
        read=lambda peer: {reason: peer.totals.rounds_by_reason[reason] for reason in CLOSE_REASONS},
    ),
    Metric(
        "grapevine_rounds_closed_first_total",
        "Finished rounds, by the peer that was the first to finish its batch",
        {"closer": "id of that peer, which can be this one"},
        read=lambda peer: dict.fromkeys((peer.coordination.peer, *peer.neighbors), 0) | peer.totals.closed_by,
    ),
    Metric(
        "grapevine_round_age_seconds",
        "How many seconds ago the last round of this peer ended",
        read=lambda peer: max(peer.measure().seconds - peer.totals.last_round_ended, 0.0),
    ),
    Metric(
        "grapevine_rounds_behind",
        "How many rounds this peer is behind the highest round that a connected peer has published",
        read=_rounds_behind,
    ),
    Metric("grapevine_round_seconds", "Seconds from the start of a round to its end", buckets=_ROUND_SECONDS),
    Metric(
        "grapevine_matchings_activated_total",
        "Rounds in which a matching was active. Matchings are groups of edges that matcha activates together",
        {"matching": "number of the matching"},
    ),
]

SECTIONS["Work"] = [
    Metric(
        "grapevine_chunks_total",
        "Computed chunks (micro-batches), by outcome",
        {
            "fate": "finished, carried, redone, nonfinite. Finished: applied in the round in which the chunk started. Carried: applied in "
            "a later round. Redone: discarded and recomputed. Nonfinite: discarded, because the loss or the gradient was NaN or "
            "infinite"
        },
        read=lambda peer: {fate: peer.fates.get(fate, 0) for fate in ("finished", "carried", "redone", "nonfinite")},
    ),
    Metric(
        "grapevine_samples_total",
        "Computed samples, by outcome. The rate of applied samples is the throughput",
        {
            "fate": "applied, redone, nonfinite, dropped, abandoned. Applied: the gradient updated the model. Redone: discarded and "
            "recomputed. Nonfinite: the loss or the gradient was NaN or infinite. Dropped: the parameter server did not use it, "
            "or it was an outlier that could not be scaled down. "
            "Abandoned: training ended first"
        },
        read=_samples,
    ),
    Metric(
        "grapevine_staleness_updates",
        "Gradient staleness: the number of model updates between starting to compute a gradient and applying it",
        buckets=(0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0),
    ),
    Metric(
        "grapevine_eval_loss",
        "Mean loss on the test set in the latest validation",
        read=lambda peer: peer.evaluated and peer.evaluated.loss,
    ),
    Metric(
        "grapevine_eval_accuracy_ratio",
        "Accuracy on the test set in the latest validation, if the task measures accuracy",
        read=lambda peer: peer.evaluated and peer.evaluated.accuracy,
    ),
    Metric(
        "grapevine_eval_metric",
        "A value of the latest validation, from `evaluate` of the task or from `log_metrics`",
        {"metric": "name of the task's own metric"},
        read=lambda peer: peer.evaluated and dict(peer.evaluated.metrics),
    ),
    Metric(
        "grapevine_eval_round",
        "How many rounds the evaluating peer had finished at the latest validation. With `log_metrics`, the step",
        read=lambda peer: peer.evaluated and peer.evaluated.round,
    ),
    Metric(
        "grapevine_evaluated_model",
        "Always 1. It says which model the latest validation has evaluated. With --metrics-eval-every, that is this peer's own replica",
        {"model": "mean or replica"},
        read=lambda peer: peer.evaluated and {peer.evaluated.model: 1},
    ),
    Metric(
        "grapevine_best_metric",
        "The best value of --monitor so far",
        {"name": "name of the monitored metric"},
        read=lambda peer: peer.best and {peer.config.monitor: peer.best.value},
    ),
    Metric(
        "grapevine_evaluation_seconds",
        "Duration of each evaluation that this peer has made, in seconds",
        read=lambda peer: None if peer.validator is None else peer.validator.seconds,
        is_summary=True,
    ),
    Metric(
        "grapevine_neighbor_distance",
        "Distance of this peer's model x_i to those of its neighbours x_j, before they are averaged: sqrt(mean ||x_j - x_i||^2). Only "
        "with algorithms that average models, such as dpsgd",
        read=lambda peer: peer.totals.neighbor_distance,
    ),
]

SECTIONS["Time"] = [
    Metric(
        "grapevine_activity_seconds_total",
        "Seconds that this peer spent on each activity in its finished rounds",
        {
            "activity": "computing, waiting, exchanging, mixing, other. Waiting: the batch of this peer is finished, but the round is "
            "open. Exchanging: the round is closed, but data of neighbours is missing. Mixing: the algorithm combines models. Other: the "
            "remaining time"
        },
        read=lambda peer: {activity: getattr(peer.totals, f"seconds_{activity}") for activity in ACTIVITIES},
    ),
    Metric(
        "grapevine_trainer_seconds_total",
        "Seconds that this peer spent computing gradients, and idle",
        {"state": "computing, idle"},
        read=lambda peer: {"computing": peer.measure().computing, "idle": peer.measure().idle},
    ),
    Metric(
        "grapevine_idle_ratio",
        "Fraction of the training time in which this peer computed no gradients",
        read=lambda peer: peer.measure().idle_fraction,
    ),
    Metric(
        "grapevine_exchange_wait_seconds",
        "Seconds of each round in which this peer waited for the data of its neighbours, after the round had closed",
        buckets=_ROUND_SECONDS,
    ),
    Metric(
        "grapevine_waited_seconds_total",
        "Seconds that this peer waited for others, by the peer that was the last to finish",
        {
            "waited_for": "id of that peer",
            "activity": "waiting (until that peer finished its batch) or exchanging (until its data arrived)",
        },
        read=_waited,
    ),
    Metric(
        "grapevine_loop_lag_seconds",
        "Event loop lag in seconds, which delays this peer's responses. Sampled ten times a second",
        buckets=_LAG_SECONDS,
    ),
]

SECTIONS["Neighbours and membership"] = [
    Metric(
        "grapevine_neighbor_info",
        "The transport for tensors between this peer and a neighbour",
        {**_NEIGHBOR, "data_plane": "grpc (over the network) or local (through shared memory)"},
        read=lambda peer: {(j, peer.traffic[j].data_plane): 1 for j in peer.neighbors if j in peer.traffic},
    ),
    Metric(
        "grapevine_neighbor_state",
        "1 for the current state of a neighbour from the view of this peer, 0 for the other states",
        {
            **_NEIGHBOR,
            "state": "alive, suspect, left, absent. Suspect: the neighbour can't be reached or did not answer in time. Left: it has "
            "finished. Absent: it has never started",
        },
        read=lambda peer: {
            (j, state): now
            for j in peer.neighbors
            for state, now in _chosen(peer.coordination.status(j), Status).items()
        },
    ),
    Metric(
        "grapevine_neighbor_route",
        "1 for the current route of the link to a neighbour, 0 for the other routes. Absent before it starts and after it has exited",
        {**_NEIGHBOR, "route": f"{', '.join(ROUTES)}. The monitoring guide explains them"},
        read=lambda peer: {
            (link.peer, route): now
            for link in map(peer.link, peer.neighbors)
            if link.route
            for route, now in _chosen(link.route, ROUTES).items()
        },
    ),
    Metric(
        "grapevine_neighbor_round_trip_seconds",
        "Round-trip time to a neighbour in seconds, measured every 5 s. Absent while the neighbour does not respond",
        _NEIGHBOR,
        read=lambda peer: {
            j: link.round_trip_seconds
            for j in peer.neighbors
            if (link := peer.traffic.get(j)) is not None and not math.isnan(link.round_trip_seconds)
            if peer.link(j).route != "missing"
        },
    ),
    Metric(
        "grapevine_neighbor_sent_bytes_total",
        "Bytes that this peer has sent to a neighbour",
        _NEIGHBOR,
        read=lambda peer: {j: link.bytes_sent for j, link in peer.traffic.items()},
    ),
    Metric(
        "grapevine_neighbor_received_bytes_total",
        "Bytes that this peer has received from a neighbour",
        _NEIGHBOR,
        read=lambda peer: {j: link.bytes_received for j, link in peer.traffic.items()},
    ),
    Metric(
        "grapevine_neighbor_exchange_seconds",
        "Duration of each exchange with a neighbour in seconds, without dropped exchanges",
        _NEIGHBOR,
        read=lambda peer: {j: (peer.exchanges.seconds.get(j, 0.0), peer.exchanges.number[j]) for j in peer.traffic},
        is_summary=True,
    ),
    Metric(
        "grapevine_neighbor_exchanges_total",
        "Rounds in which this peer used a vector of a neighbour. Its rate is the exchange rate of the edge",
        _EDGE,
        read=lambda peer: {label: count for label, (_, count) in peer.edge_rates.totals(peer.neighbors).items()},
    ),
    Metric(
        "grapevine_neighbor_staleness_rounds",
        "Staleness of each completed exchange with a neighbour: the number of rounds from its start to its use. 0 means on time",
        _EDGE,
        read=lambda peer: peer.edge_rates.totals(peer.neighbors),
        is_summary=True,
    ),
    Metric(
        "grapevine_neighbor_deadline_seconds",
        "Exchange timeout: seconds after a round closes until this peer drops the exchange with a silent neighbour",
        _NEIGHBOR,
        read=lambda peer: {j: peer.deadline(j) for j in peer.neighbors},
    ),
    Metric(
        "grapevine_neighbor_messages_behind",
        "Messages that a neighbour has not acknowledged yet. Always 0 unless the algorithm is relay",
        _NEIGHBOR,
        read=lambda peer: {
            j: 0 if peer.broadcast is None else peer.broadcast.messages_behind(j) for j in peer.neighbors
        },
    ),
    Metric(
        "grapevine_neighbor_missed_payloads_total",
        "Dropped exchanges with a neighbour, by reason",
        {
            **_NEIGHBOR,
            "reason": "deadline, declined, stale, suspect, left, absent, link_down, corrupt, outlier, restarted. Deadline: the neighbour "
            "was too slow. Declined: it cancelled the exchange. Stale: it was in a later round. Suspect, left: see "
            "grapevine_neighbor_state. Absent: it does not have the model yet. Link_down: there was no connection. Corrupt: its data was "
            "damaged or not finite. Outlier: the two models differ too much",
        },
    ),
    Metric(
        "grapevine_neighbor_late_payloads_total",
        "Tensors from a neighbour that arrived after their exchange ended",
        _NEIGHBOR,
        read=lambda peer: {j: link.late_payloads for j, link in peer.traffic.items()},
    ),
    Metric(
        "grapevine_peers",
        "Number of peers in each state, from the view of this peer. It counts itself as alive",
        {"state": "alive, suspect (not responding), left, absent (never started)"},
        read=_peers,
    ),
    Metric(
        "grapevine_faulty",
        "1 while the contributions or the optimizer settings of this peer differ greatly from those of the others, otherwise 0. "
        "The cause may be a fault or unusual data",
        {
            "verdict": "none, quarantined, disputed, outvoted",
            "reason": "none, or what differs, such as gradient, update or learning_rate",
        },
        read=_fault,
    ),
    Metric(
        "grapevine_closed_words_total",
        "Received messages that a peer has finished a round, by kind. New: can end the current round. Known: repeated. Stale: about an "
        "earlier round. Future: about a round far ahead. Own: about this peer",
        {"kind": ", ".join(CLOSED_KINDS)},
        first=CLOSED_KINDS,
    ),
    Metric(
        "grapevine_refused_links_total",
        "Refused connections to other peers, by reason",
        {
            "field": "run, num_peers, secret, protocol, fingerprint, peer, certificate, revoked, evicted, duplicate, hello, data, "
            "problem, forwarding, other, or the name of an option. "
            "Run, num_peers, secret, protocol, options: the peers have different values. Fingerprint: they have different models. "
            "Problem: they have different code, data or frozen weights. "
            "Peer, certificate: the id is wrong. Duplicate: another process has this id. "
            "Hello, data: the other peer sent invalid data. Forwarding: this peer refused a request to forward a connection"
        },
        first=REFUSALS,
    ),
    Metric(
        "grapevine_unauthenticated_connections_total",
        "Connections that made no authenticated request: clients without the secret, port scans, and abandoned attempts",
        read=lambda peer: peer.transport.num_unauthenticated(),
    ),
    Metric(
        "grapevine_dropped_messages_total",
        "Dropped messages and refused clients, by reason",
        {"reason": f"{', '.join(DROPS)}. The file peer/grapevine/transport/README.md explains them"},
        first=DROPS,
    ),
    Metric(
        "grapevine_http_answers_total",
        "HTTP responses on the metrics port: scrapes, pages and errors",
        {
            "status": "200, 400 (not HTTP), 401 (no read token), 403 (foreign host name or site), 404, 405, 503 (too many connections), "
            "or another status"
        },
        first=(200, 400, 401, 403, 404, 405, 503),
    ),
]

METRICS: Final = tuple(metric for section in SECTIONS.values() for metric in section)
