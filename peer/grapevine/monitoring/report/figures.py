"""Declares the statistics ("figures") of a peer, such as its training loss.

`PeerSummary` declares each one once, with its name, type, description, source and outputs. The report, `grapevine status --json`,
`/state`, the metrics and the documentation all derive from it. After a change, run `python bench/pages/metrics_page.py`.

This module must not import torch, which `grapevine status` does not need.
"""

import os
import time
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, Final

from grapevine.members.anomaly import ALL_NORMAL, Screened

if TYPE_CHECKING:
    from grapevine.members.findings import Finding
    from grapevine.monitoring.report.totals import Totals
    from grapevine.training.chunks.accumulator import Samples


#: The reasons that end a round (`CloseReason`), each with a text that can follow the word "because".
CLOSE_REASONS: Final = {
    "quota": "the local batch was finished",
    "word": "another peer finished first",
    "quorum": "enough neighbours finished",
    "deadline": "its time limit was reached",
    "barrier": "all peers finished",
    "missed": "no model arrived",
    "gradient": "a gradient arrived",
    "timeout": "there was no progress",
}


@dataclass(frozen=True, slots=True)
class Measured:
    """Raw measurements of a real or simulated peer, from which `PeerSummary` is computed.

    Attributes:
        seconds: Training time.
        computing: Seconds spent computing gradients.
        idle: Seconds not spent computing gradients.
        samples_of_workers: On a parameter server, the applied samples of each worker.
        gain: Speedup over the fastest single machine, or 0 if batches are not sharded.
    """

    peer: int
    stop_reason: str
    seconds: float
    totals: Totals
    samples: Samples
    computing: float
    idle: float
    bytes_sent: int
    bytes_received: int
    samples_of_workers: Mapping[int, int]
    gain: float = 0.0
    finding: Finding | None = None
    screened: Screened = ALL_NORMAL
    epochs: float | None = None

    @property
    def exchanging(self) -> float:
        """Seconds of communication that did not overlap with computation."""
        return min(self.totals.seconds_exchanging, self.idle)

    @property
    def mixing(self) -> float:
        """Seconds in which the trainer was idle while the algorithm mixed models."""
        return min(self.totals.seconds_mixing, self.idle - self.exchanging)

    @property
    def idle_fraction(self) -> float | None:
        """The share of the time in which the trainer was idle. None if this peer has no trainer."""
        return self.idle / (self.computing + self.idle) if self.computing + self.idle else None


def figure[T](
    meaning: str,
    source: Callable[[Measured], T],
    *,
    report: bool = True,
    status: str = "",
    state: str = "",
    metric: str = "",
) -> T:
    """Declare a statistic in `PeerSummary`. An empty name omits it from that output.

    Metrics must be numbers. So must new entries of `status` and `state`, which have no dedicated protobuf field.

    Args:
        meaning: Description for the documentation and the metric help.
        source: Returns the value.
        report: Whether the report includes it.
        status: Its name in `grapevine status --json`.
        state: Its name in `/state`.
        metric: Its Prometheus name. The suffix `_total` makes it a counter.
    """
    shown = {"report": report, "status": status, "state": state, "metric": metric}
    declared: T = field(metadata={"meaning": meaning, "source": source, **shown})
    return declared


@dataclass(frozen=True, slots=True)
class PeerSummary:
    """The statistics of one peer over its whole training."""

    peer: int = figure("Id of the peer", lambda of: of.peer, status="peer")
    pid: int = figure("Process id", lambda of: os.getpid(), status="pid")
    cpu_seconds: float = figure("CPU time of the process", lambda of: time.process_time())
    stop_reason: str = figure("Why it stopped", lambda of: of.stop_reason)
    fault: str = figure(
        "Why it was quarantined or disputed at the end; empty for a healthy peer",
        lambda of: of.finding.text if of.finding else "",
    )
    withheld_fraction: float = figure(
        "Share of its updates, weighted by their norms, that the quarantine dropped or still held back at the end",
        lambda of: of.screened.withheld,
    )
    updates_limited: int = figure(
        "Updates that the quarantine capped at the usual size, or dropped", lambda of: of.screened.num_limited
    )
    updates_shortened: int = figure(
        "Large updates that were shortened to what their loss justified", lambda of: of.screened.num_shortened
    )
    updates_large: int = figure(
        "Updates that exceeded the quarantine's warning level, but were used in full", lambda of: of.screened.num_large
    )
    max_update_ratio: float = figure(
        "Size of its largest update, divided by the usual size. 0 if none exceeded the warning level",
        lambda of: of.screened.ratio,
    )
    seconds: float = figure(
        "Duration of the training so far, in seconds",
        lambda of: of.seconds,
        status="seconds",
        state="seconds",
        metric="grapevine_training_seconds_total",
    )
    round: int = figure(
        "Number of the current round of this peer, counted from 0",
        lambda of: of.totals.round,
        status="round",
        metric="grapevine_round",
    )
    rounds: int = figure("Rounds that its process has finished", lambda of: of.totals.rounds)
    epochs: float | None = figure(
        "Passes of the cluster over the training set, including those before a resume. Null if its size is unknown",
        lambda of: of.epochs,
    )
    rounds_dropped: int = figure(
        "Rounds in which the samples of this peer were not used", lambda of: of.totals.rounds_dropped
    )
    chunks: int = figure(
        "Chunks (micro-batches) whose gradients were applied", lambda of: of.totals.chunks, status="chunks_finished"
    )
    samples: int = figure(
        "Samples whose gradients were applied", lambda of: of.totals.samples, status="samples", state="samples"
    )
    weight: float = figure(
        "Total weight of this peer's data in the model updates, in batches", lambda of: of.totals.weight
    )
    samples_started: int = figure(
        "Samples whose computation began: the sum of `samples`, `samples_redone`, `samples_nonfinite`, `samples_dropped` and "
        "`samples_abandoned`, when the peer has stopped",
        lambda of: of.samples.started,
        status="samples_started",
    )
    samples_redone: int = figure(
        "Samples that were recomputed (`--in-flight redo`)", lambda of: of.samples.redone, status="samples_redone"
    )
    samples_nonfinite: int = figure(
        "Samples that were dropped because of NaN or infinite gradients",
        lambda of: of.samples.nonfinite,
        status="samples_nonfinite",
    )
    samples_dropped: int = figure(
        "Samples that the parameter server did not use, because they came too late, and those of dropped outliers",
        lambda of: of.samples.dropped,
    )
    samples_abandoned: int = figure(
        "Samples that were not used yet when the peer stopped",
        lambda of: of.samples.abandoned,
        status="samples_abandoned",
    )
    samples_of_workers: Mapping[str, int] = figure(
        "For the parameter server of `async-sgd`: number of samples from each worker",
        lambda of: {str(worker): number for worker, number in sorted(of.samples_of_workers.items())},
    )
    train_loss: float = figure(
        "Mean training loss of this peer in its last 32 rounds",
        lambda of: of.totals.train_loss,
        status="train_loss",
        state="train_loss",
        metric="grapevine_train_loss",
    )
    neighbor_distance: float = figure(
        "Distance between its model and the models of its neighbours in the last round",
        lambda of: of.totals.neighbor_distance or 0.0,
        status="consensus_distance",
        state="neighbor_distance",
    )
    seconds_computing: float = figure(
        "Time spent computing gradients", lambda of: of.computing, status="seconds_computing"
    )
    seconds_idle: float = figure("Time not spent computing gradients", lambda of: of.idle)
    seconds_exchanging: float = figure(
        "Time spent waiting for data from neighbours", lambda of: of.totals.seconds_exchanging
    )
    seconds_mixing: float = figure("Time spent mixing models", lambda of: of.totals.seconds_mixing)
    idle_waiting: float = figure(
        "Idle time of the trainer until other peers finished their batches",
        lambda of: of.idle - of.exchanging - of.mixing,
        report=False,
        status="seconds_waiting",
    )
    idle_exchanging: float = figure(
        "Idle time of the trainer during exchanges", lambda of: of.exchanging, report=False, status="seconds_exchanging"
    )
    idle_mixing: float = figure(
        "Idle time of the trainer while models were combined",
        lambda of: of.mixing,
        report=False,
        status="seconds_mixing",
    )
    idle_fraction: float = figure(
        "Fraction of the time not spent computing gradients",
        lambda of: of.idle_fraction or 0.0,
        status="idle_fraction",
    )
    finished_fraction: float = figure(
        "Fraction of its assigned batches that the peer completed",
        lambda of: of.totals.finished_fraction,
        status="finished_fraction",
    )
    max_staleness: int = figure(
        "Maximum gradient staleness, in model updates",
        lambda of: of.totals.max_staleness,
        status="max_staleness",
        state="max_staleness",
    )
    staleness: Mapping[str, int] = figure(
        "Number of chunks for each staleness",
        lambda of: {str(updates): chunks for updates, chunks in sorted(of.totals.staleness.items())},
    )
    rounds_by_reason: Mapping[str, int] = figure(
        "Number of rounds for each reason why a round ended",
        lambda of: dict(of.totals.rounds_by_reason),
        status="rounds_by_reason",
        state="closed_rounds",
    )
    edges_lost: Mapping[str, int] = figure(
        "Number of dropped exchanges for each reason", lambda of: dict(of.totals.edges_lost)
    )
    rounds_alone: int = figure(
        "Consecutive rounds in which this peer trained alone, because all its exchanges were dropped",
        lambda of: of.totals.rounds_alone,
        report=False,
        status="rounds_alone",
        state="rounds_alone",
        metric="grapevine_rounds_alone",
    )
    slices_per_model: float = figure(
        "Number of exchanges that cover the model on this peer's slowest edge. 1 if it exchanges whole models",
        lambda of: of.totals.bottleneck.exchanges if of.totals.bottleneck else 1.0,
        metric="grapevine_slices_per_model",
    )
    slow_edge_rounds: float = figure(
        "Rounds that its slowest edge needs to exchange a model, in slices or late. 1 if all edges exchange whole models on time",
        lambda of: edge.rounds if (edge := of.totals.slow_edge(of.peer)) else 1.0,
    )
    slow_edge_neighbor: int | None = figure(
        "The other end of that edge", lambda of: edge.neighbor if (edge := of.totals.slow_edge(of.peer)) else None
    )
    slow_edge_cause: str | None = figure(
        "What limits that edge: `link` for its bandwidth, `latency`, `cpu`, `neighbor` for the CPU of the other end, `host` for a busy "
        "host with both ends, or `late` if each exchange takes that many rounds",
        lambda of: edge.cause if (edge := of.totals.slow_edge(of.peer)) else None,
    )
    outer_momentum: float = figure(
        "Outer momentum of the last exchange on this peer's slowest edge",
        lambda of: of.totals.bottleneck.momentum if of.totals.bottleneck else 0.0,
        metric="grapevine_outer_momentum",
    )
    learning_rate_scale: float = figure(
        "Current factor of --scale-lr for the learning rate. All peers use the same one",
        lambda of: of.totals.rate_factor,
        metric="grapevine_learning_rate_scale",
    )
    mean_learning_rate_scale: float = figure(
        "Mean of that factor over this peer's rounds",
        lambda of: of.totals.rate_factor_sum / of.totals.rounds if of.totals.rounds else 1.0,
    )
    gain: float = figure(
        "Speedup over the fastest single machine. 0 if the algorithm does not shard batches",
        lambda of: of.gain,
        status="gain",
        state="gain",
        metric="grapevine_gain_ratio",
    )
    bytes_sent: int = figure("Bytes sent to other peers", lambda of: of.bytes_sent, status="bytes_sent")
    bytes_received: int = figure(
        "Bytes received from other peers", lambda of: of.bytes_received, status="bytes_received"
    )
    timeline: Sequence[Sequence[float]] = figure(
        "Four times for each of the first 300 rounds: when it began, when the peer finished its batch, when the round closed, and when it "
        "ended",
        lambda of: list(of.totals.timeline),
    )

    @classmethod
    def of(cls, measured: Measured) -> PeerSummary:
        return cls(**{declared.name: declared.metadata["source"](measured) for declared in fields(cls)})

    @classmethod
    def shown_in(cls, place: str, measured: Measured) -> dict[str, Any]:
        """Return the statistics for the output "status", "state" or "metric", under their names in that output."""
        places = (declared.metadata for declared in fields(cls) if declared.metadata[place])
        return {shown[place]: shown["source"](measured) for shown in places}

    def as_dict(self) -> dict[str, object]:
        """Return the statistics for the report."""
        # This is faster than dataclasses.asdict, which would copy the timeline.
        return {declared.name: getattr(self, declared.name) for declared in fields(self) if declared.metadata["report"]}


def with_further(figures: Mapping[str, Any], known: Container[str]) -> dict[str, Any]:
    """Convert statistics to the fields of a message or record. Names that are not in `known` go into the map `further`."""
    return {
        **{name: value for name, value in figures.items() if name in known},
        "further": {name: value for name, value in figures.items() if name not in known},
    }
