"""Create and write the JSON report of a run. Other programs use its fields, which docs/reference/report.md describes."""

import json
import os
import platform
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import torch
from torch import Tensor

from grapevine.assembly.parts import parameter_server_of, reported_task_options, without_host_options
from grapevine.gossip.algorithms import traits_of
from grapevine.members.validation import Validation
from grapevine.monitoring.report.observation import (
    Observation,
    compare,
    consensus_distance,
    model_of,
    root_mean_square,
)
from grapevine.options.config import Config
from grapevine.options.plan import TrainingPlan
from grapevine.system.logs import plain
from grapevine.system.output import OutputFile
from grapevine.system.version import __version__
from grapevine.training.evaluate import Evaluates

SCHEMA = 2
#: How many bytes are reserved on the disk for a report when the run starts. Most reports are smaller.
RESERVED_BYTES = 1 << 20
#: The fields of the report with the sizes of the data sets, and with the numbers of samples on which the models were evaluated.
SIZES = ("train_samples", "test_samples", "evaluated_train_samples", "evaluated_test_samples")
_TOTALS = ("samples", "samples_redone", "samples_nonfinite", "samples_dropped", "bytes_sent")
_COUNTS = ("rounds_by_reason", "edges_lost")


@dataclass(frozen=True, slots=True)
class Run:
    """The measurements of a real or simulated run, from which its report is built.

    Attributes:
        error: The message of the error that ended the run, or None on success.
        summaries: Summaries of the peers that exited cleanly.
        models: The final model [d] of each peer that responded, by id.
        lost: The reason for each peer that failed or was killed, by id.
        alone: Loss curve of the single-machine baseline, or empty if it was not measured.
        plan: That of peer 0, or None for the single-machine baseline.
        weights: Those of `models` in their mean. The default is 1.
    """

    config: Config
    error: str | None
    seconds_to_target: float | None
    wall_seconds: float
    start_seconds: float
    stop_reason: str
    curve: Sequence[Observation]
    summaries: Sequence[Mapping[str, Any]]
    models: Mapping[int, Tensor]
    lost: Mapping[int, str] = field(default_factory=dict)
    alone: Sequence[Observation] = ()
    plan: TrainingPlan | None = None
    validations: Sequence[Validation] = ()
    weights: Mapping[int, float] = field(default_factory=dict)


def make_report(run: Run, evaluator: Evaluates | None) -> dict[str, Any]:
    """Return the report of a run as values for JSON. Unknown values are None.

    The mean model is evaluated first, then the model of each peer. If the run has failed, errors of the task are ignored, so that the
    report can still be written."""
    server = parameter_server_of(run.config)
    result, distances = None, dict[int, float]()
    if run.models:
        weights = {peer: run.weights.get(peer, 1.0) for peer in run.models}
        result = model_of(torch.stack(list(run.models.values())), weights, server)
        distances = {peer: consensus_distance(model[None], result) for peer, model in run.models.items()}

    def evaluated(name: str, model: Tensor | None) -> Any:
        """Return the result of a method of the evaluator for this model, None if it is unknown."""
        if evaluator is None or model is None:
            return None
        try:
            return getattr(evaluator, name)(model, bool)
        except Exception:
            if run.error is not None:
                return None
            raise

    def entry(summary: Mapping[str, Any]) -> dict[str, Any]:
        model = run.models.get(summary["peer"])
        test_loss, test_accuracy = evaluated("test", model) or (None, None)
        return {
            **summary,
            "wall_seconds": summary["seconds"],
            "batch_loss": summary["train_loss"],
            "train_loss": evaluated("loss", model),
            "test_loss": test_loss,
            "test_accuracy": test_accuracy,
            "consensus_distance": distances.get(summary["peer"]),  # exactly 0.0 if all models are equal
        }

    train_loss = evaluated("loss", result)
    test_loss, test_accuracy = evaluated("test", result) or (None, None)
    peers = [entry(row) for row in with_data_shares(run.summaries, run.config)]
    compared = compare(run.curve, run.alone, run.config.target_loss or 0.0) or (None, None, None)
    accuracies = [row["test_accuracy"] for row in peers if row["test_accuracy"] is not None]
    return {
        "schema": SCHEMA,
        "grapevine": __version__,
        "error": run.error,
        "seconds_to_target": run.seconds_to_target,
        "wall_seconds": run.wall_seconds,
        "start_seconds": run.start_seconds,
        "stop_reason": run.stop_reason,
        "peers_lost": len(run.lost),
        "lost": {str(peer): how for peer, how in sorted(run.lost.items())},
        **totals(peers, run.config),
        "train_loss": train_loss,
        "test_loss": test_loss,
        "test_accuracy": test_accuracy,
        "metrics": evaluated("metrics", result) or {},
        "best": None,
        "worst_peer_test_accuracy": min(accuracies, default=None),
        "consensus_distance": root_mean_square(distances.values()) if distances else None,
        **dict.fromkeys(SIZES),
        **(evaluator.sizes if evaluator is not None else {}),
        "compared_loss": compared[0],
        "compared_seconds": compared[1],
        "compared_seconds_alone": compared[2],
        "curve": [asdict(seen) for seen in run.curve],
        "validations": [seen.as_dict() for seen in run.validations],
        "curve_alone": [asdict(seen) for seen in run.alone],
        "peers": peers,
        "config": without_host_options(run.config).model_dump(
            mode="json", exclude={"report", "save", "addresses", "peer", "listen"}
        ),
        "task_options": reported_task_options(run.config),
        "plan": None if run.plan is None else run.plan.as_dict(),
        "machine": _machine(),
    }


def _machine() -> dict[str, Any]:
    return {
        "cpus": os.cpu_count(),
        "python": platform.python_version(),
        "torch": str(torch.__version__),
        "platform": platform.platform(),
    }


def with_data_shares(summaries: Sequence[Mapping[str, Any]], config: Config) -> list[Mapping[str, Any]]:
    """Return the summaries of the peers with two additional fields. `sample_share` is the fraction of all samples that a peer computed.
    `data_share` compares how much its data has influenced the model with the average peer: 1 means as much as the average.

    With a parameter server, a worker may not know how many of its last gradients were used. So the numbers in the summary of the parameter
    server replace those in the summaries of the workers."""
    used = {int(j): n for row in summaries for j, n in row["samples_of_workers"].items()}
    rows = [_corrected(row, used[row["peer"]], config) if row["peer"] in used else row for row in summaries]
    weights, samples = [row["weight"] for row in _computed(rows)], sum(row["samples"] for row in rows)
    fair = sum(weights) / len(weights) if weights else 0.0
    return [
        {
            **row,
            "sample_share": row["samples"] / samples if samples and row["samples_started"] else None,
            "data_share": row["weight"] / fair if fair and row["samples_started"] else None,
        }
        for row in rows
    ]


def _corrected(row: Mapping[str, Any], samples: int, config: Config) -> Mapping[str, Any]:
    """Return the summary of a worker with the number of samples that the parameter server has used, and the values that depend on it."""
    more, chunks = samples - row["samples"], samples * config.batch_chunks // config.batch_size
    full = row["rounds"] * config.round_chunks
    return {
        **row,
        "samples": samples,
        "weight": samples / config.batch_size,
        "samples_abandoned": row["samples_abandoned"] - more,
        "chunks": chunks,
        "finished_fraction": chunks / full if full else 0.0,
    }


def totals(peers: Sequence[Mapping[str, Any]], config: Config) -> dict[str, Any]:
    """Return the report fields that aggregate all peers. Without peers, they are None.

    Args:
        peers: The result of `with_data_shares`, or the peer entries of a report.
    """
    chunks, kind = config.round_chunks, traits_of(config.algorithm)
    # If the peers have no common rounds, but a parameter server, only the rounds of the parameter server are steps of the model.
    server = None if kind.has_rounds else parameter_server_of(config)
    computing, idle = (sum(row[name] for row in peers) for name in ("seconds_computing", "seconds_idle"))
    rounds, dropped = (sum(row[name] for row in _computed(peers)) for name in ("rounds", "rounds_dropped"))
    shares = {row["peer"]: row["data_share"] for row in _computed(peers) if row["data_share"] is not None}
    least = min(shares, key=lambda peer: shares[peer], default=None)
    steps = [row for row in peers if server in (None, row["peer"])]
    # An idle or late peer skips steps and copies the model, so only the last step number counts all steps.
    counter = "round" if kind.shares_batches else "rounds"
    known = {
        "rounds": max((row[counter] for row in steps), default=None),
        "epochs": max((row["epochs"] for row in peers if row.get("epochs") is not None), default=None),
        **{name: sum(row[name] for row in peers) for name in _TOTALS},
        "idle_fraction": idle / (idle + computing) if idle + computing else 0.0,
        "finished_fraction": sum(row["chunks"] for row in peers) / (rounds * chunks) if rounds else 0.0,
        "wasted_fraction": dropped / rounds if rounds else 0.0,  # e / (m + e) with e backup workers and m others
        "sample_skew": max(shares.values(), default=None),
        "least_share": None if least is None else shares[least],
        "least_share_peer": least,
        "max_staleness": max((row["max_staleness"] for row in steps), default=None),
    }
    counts = {name: dict(sum((Counter(row[name]) for row in peers), Counter[str]())) for name in _COUNTS}
    return {**(known if peers else dict.fromkeys(known)), **counts}


def _computed(peers: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the peers that computed gradients. A parameter server may compute none."""
    return [row for row in peers if row["samples_started"]]


def open_report(config: Config) -> OutputFile | None:
    """Open the file for the report at the start of a run. Return None without `--report`. Raise ConfigError."""
    return OutputFile("--report", config.report, RESERVED_BYTES) if config.report is not None else None


def write_report(report: Mapping[str, Any], file: OutputFile) -> None:
    """Write the report. NaN and infinities become null. Raise Fatal if the file can't be written."""
    text = json.dumps(plain(report), indent=2, allow_nan=False) + "\n"
    file.write(memoryview(text.encode()))
