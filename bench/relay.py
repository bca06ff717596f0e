"""Compare relay with one machine alone, blocking all-reduce and D-PSGD, in virtual time with real gradients.

    python bench/relay.py [--seeds 5] [--processes 2] [--data FOLDER] [--out FILE]   # execute the missing runs, then print the tables
    python bench/relay.py --table                                                    # only print the tables

A batch has 8 samples and takes one second. A message takes 20 ms. Each task has several target losses. The time of a run is the geometric
mean of the seconds to these losses. The loss is that of the mean model on 2,000 samples of the training set.

All methods use the learning rate that is best for one machine alone. Only blocking all-reduce may also use a multiple of it, if that is
better. The messages of all-reduce take no time here, so real clusters with all-reduce are slower.

--data is the folder of Fashion-MNIST. The default is the folder of the Debian package dataset-fashion-mnist. The file FILE (--out) keeps
the finished runs, so the benchmark continues after an interruption. It finishes one seed before the next.
"""

import argparse
import json
import math
import os
import statistics
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from support import fashion
from support.result_file import ResultFile
from torch import Tensor

from grapevine.gossip.algorithms.relay import message as relay_message
from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from grapevine.sim.simulator import Simulation
from grapevine.training.evaluate import Evaluator
from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.replica import Replica
from grapevine.training.task import build_model


@dataclass(frozen=True)
class Case:
    """A task on which the methods are compared.

    Attributes:
        rates: The learning rates to try on one machine.
        targets: The target losses, in descending order. A run ends at the last one, or after `max_seconds`.
        every: Seconds between evaluations. The loss of a run is the mean of its last three evaluations.
    """

    task: str
    rates: tuple[float, ...]
    targets: tuple[float, ...]
    every: float
    max_seconds: float


CASES: Mapping[str, Case] = {
    "Fashion-MNIST": Case("support.fashion:FashionMLP", (0.05, 0.1, 0.2), (0.6, 0.56, 0.54, 0.52, 0.5), 20.0, 12_000.0),
    "digits": Case("digits", (0.1, 0.2, 0.4), (0.2,), 2.0, 600.0),
}
#: All-reduce tries these multiples of the learning rate of one machine.
SCALES = (1.0, 2.0, 4.0, 8.0)
#: The numbers of equally fast peers.
PEERS = (2, 4, 8)
#: The slow peer that joins four equally fast ones: (slowdown factor, message latency in seconds), by table label.
MORE: Mapping[str, tuple[float, float]] = {
    "one 4x slower": (4.0, 0.02),
    "one 10x slower": (10.0, 0.02),
    "one 20x slower": (20.0, 0.02),
    "one behind 0.5 s": (1.0, 0.5),
}
BATCH = 8
COMMON: Mapping[str, Any] = {"batch_size": BATCH, "chunks": BATCH, "chunk_seconds": 1 / BATCH}
#: For confidence intervals of 95 %: the 97.5 % quantile of Student's distribution, for each number of values.
STUDENT = {2: 12.7, 3: 4.30, 4: 3.18, 5: 2.78, 6: 2.57, 7: 2.45, 8: 2.36, 9: 2.31, 10: 2.26}


#: A cached `relay_message.decode`. All peers of a simulation decode the same bytes, so the cache makes simulations of relay much faster.
decode = lru_cache(maxsize=256)(relay_message.decode)


@dataclass
class TargetTimes:
    """Records when a run reaches each target loss.

    Attributes:
        losses: The results of all evaluations.
        reached: The time to each target reached so far, in seconds.
    """

    case: Case
    losses: list[float] = field(default_factory=list)
    reached: list[float] = field(default_factory=list)

    def add(self, seconds: float, loss: float) -> bool:
        """Add the result of an evaluation. Return whether the run can end, because it has reached all targets or its loss is no longer
        finite."""
        self.losses.append(loss)
        smooth = statistics.fmean(self.losses[-3:])
        while len(self.reached) < len(self.case.targets) and smooth <= self.case.targets[len(self.reached)]:
            self.reached.append(seconds)
        return len(self.reached) == len(self.case.targets) or not math.isfinite(loss)

    @property
    def seconds(self) -> float | None:
        """The time of the run: the geometric mean of its seconds to all targets. None if the run missed a target."""
        return statistics.geometric_mean(self.reached) if len(self.reached) == len(self.case.targets) else None


class Model:
    """The model of a task. It computes the gradients of random batches."""

    def __init__(self, case: Case, seed: int) -> None:
        task = load_task(case.task)
        self.flat = FlatModel(build_model(task, seed))
        self._task = task
        self._inputs, self._targets = task.train_data().tensors  # type: ignore[attr-defined]
        self._parameters = list(self.flat.module.parameters())
        self._rng = torch.Generator().manual_seed(seed)

    def gradient(self, samples: int) -> Tensor:
        rows = torch.randint(len(self._inputs), (samples,), generator=self._rng)
        loss = self._task.loss(self.flat.module(self._inputs[rows]), self._targets[rows])
        return torch.cat([part.flatten() for part in torch.autograd.grad(loss, self._parameters)])


def blocking(name: str, peers: int, lr: float, seed: int) -> dict[str, float | None]:
    """Train the task `CASES[name]` alone or with blocking all-reduce, and return the time to its target losses.

    Blocking all-reduce is equivalent to multiplying the batch size by `peers`, so only one model is trained.
    """
    torch.set_num_threads(1)
    case = CASES[name]
    model, evaluator, times = Model(case, seed), Evaluator(Replica(load_task(case.task), seed), 2000), TargetTimes(case)
    for step in range(1, int(case.max_seconds) + 1):
        gradient = model.gradient(peers * BATCH)
        with torch.no_grad():
            model.flat.vector.sub_(gradient, alpha=lr)
        if step % case.every == 0 and times.add(step, evaluator.loss(model.flat.vector)):
            break
    return {"seconds": times.seconds}


def grapevine(name: str, algorithm: str, peers: int, more: str, lr: float, seed: int) -> dict[str, float | None]:
    """Train with Grapevine in the simulator, and return the time to the target losses.

    Args:
        name: The task, a key of CASES.
        peers: The number of equally fast peers.
        more: An additional slow peer, as a key of MORE, or "" for none.
    """
    relay_message.decode = decode
    case, count = CASES[name], peers + bool(more)
    times = TargetTimes(case)

    def progress(simulation: Simulation) -> None:
        last = simulation.curve[-1]
        simulation.event_queue.stopped |= times.add(last.seconds, last.loss)

    slowness, delay = MORE.get(more, (1.0, 0.02))
    stragglers = [f"{i}=jitter:0.05" for i in range(peers)] + ([f"{peers}={slowness:g}x"] if slowness > 1 else [])
    with tempfile.TemporaryDirectory() as folder:
        latencies = Path(folder) / "latency.csv"
        rows = [[0.0 if i == j else delay if peers in (i, j) else 0.02 for j in range(count)] for i in range(count)]
        latencies.write_text("\n".join(",".join(map(str, row)) for row in rows) + "\n")
        scenario = Path(folder) / "scenario.toml"
        scenario.write_text(f"straggler = {json.dumps(stragglers)}\n[network]\nmatrix = {json.dumps(str(latencies))}\n")
        options = {"algorithm": algorithm, "topology": "ring", "peers": count, "lr": lr, "seed": seed}
        options["scenario"] = str(scenario)
        limits = {"task": case.task, "max_seconds": case.max_seconds, "eval_every": case.every}
        simulate(validated({**COMMON, **options, **limits}), progress=progress)
    return {"seconds": times.seconds}


Run = tuple[Callable[..., dict[str, float | None]], tuple[Any, ...]]


def key(run: Run) -> str:
    return " ".join(filter(None, map(str, run[1])))


class Results:
    """The finished runs of a task.

    Attributes:
        lr: The best single-machine learning rate, by the median time over the finished seeds.
    """

    def __init__(self, saved: ResultFile, name: str) -> None:
        self._runs = saved.runs
        self._name = name
        rates = CASES[name].rates
        self.lr = min(rates, key=lambda lr: statistics.median(self.times(blocking, 1, lr) or [math.inf]))

    def finished(self, function: Callable[..., Any], *arguments: Any) -> list[dict[str, float | None]]:
        """Return the finished runs that called this function with these arguments, in the order of their seeds."""
        found: list[dict[str, float | None]] = []
        while (run := self._runs.get(key((function, (self._name, *arguments, len(found)))))) is not None:
            found.append(run)
        return found

    def times(self, function: Callable[..., Any], *arguments: Any) -> list[float]:
        """Return the time of each finished run that called this function with these arguments; infinity if a run missed a target."""
        return [run["seconds"] or math.inf for run in self.finished(function, *arguments)]

    def all_reduce(self, peers: int) -> list[float]:
        """Return the time of each run of blocking all-reduce with its best learning rate."""
        tried = [self.times(blocking, peers, scale * self.lr) for scale in SCALES]
        return min(tried, key=lambda times: statistics.median(times or [math.inf]))


def ratio(numerators: Sequence[float], denominators: Sequence[float]) -> str:
    """Compare two lists of times. Divide the times with the same seed by each other. Return the geometric mean of these ratios and its 95 %
    confidence interval, as text."""
    if not numerators or not denominators:
        return "not run"
    logs = [math.log(a / b) for a, b in zip(numerators, denominators, strict=False) if a < math.inf and b < math.inf]
    pairs = min(len(numerators), len(denominators))
    if len(logs) < pairs or not logs:
        return f"- ({len(logs)} of {pairs} reached the target)"
    mean = statistics.fmean(logs)
    if len(logs) == 1:
        return f"{math.exp(mean):.2f}"
    margin = STUDENT.get(len(logs), 1.96 + 2.5 / (len(logs) - 1)) * statistics.stdev(logs) / math.sqrt(len(logs))
    return f"{math.exp(mean):.2f} ({math.exp(mean - margin):.2f} to {math.exp(mean + margin):.2f})"


def tables(saved: ResultFile) -> Iterable[str]:
    results = {name: Results(saved, name) for name in CASES}
    yield "Speedup over one machine alone, with its 95 % confidence interval:"
    yield ""
    yield "| task | equal peers | relay | all-reduce, best rate | dpsgd |"
    yield "|---" * 5 + "|"
    for name, found in results.items():
        alone = found.times(blocking, 1, found.lr)
        for peers in PEERS:
            relay, dpsgd = (ratio(alone, found.times(grapevine, a, peers, "", found.lr)) for a in ("relay", "dpsgd"))
            cells = [name, str(peers), relay, ratio(alone, found.all_reduce(peers)), dpsgd]
            yield f"| {' | '.join(cells)} |"
    yield ""
    for name, found in results.items():
        alone = found.times(blocking, 1, found.lr)
        if alone:
            median = statistics.median(alone)
            yield f"{name}: one machine needs {median:.0f} s with its best learning rate {found.lr:g} ({len(alone)} seeds)."
    yield ""
    found = results["Fashion-MNIST"]
    yield "| Fashion-MNIST, 4 peers and one more: time with it / without it | relay | dpsgd |"
    yield "|---" * 3 + "|"
    for more in MORE:
        relay, dpsgd = (
            ratio(found.times(grapevine, a, 4, more, found.lr), found.times(grapevine, a, 4, "", found.lr))
            for a in ("relay", "dpsgd")
        )
        yield f"| {more} | {relay} | {dpsgd} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--data", type=Path)
    parser.add_argument("--out", type=Path, default=Path(__file__).parent / "results" / "relay.json")
    parser.add_argument("--table", action="store_true")
    a = parser.parse_args()
    if a.data is not None:
        os.environ[fashion.VARIABLE] = str(a.data)
    saved = ResultFile(a.out, dict(COMMON))
    if not a.table:
        fashion.folder()
        alone = [
            (blocking, (name, 1, lr, seed)) for seed in range(a.seeds) for name in CASES for lr in CASES[name].rates
        ]
        saved.complete({key(run): run for run in alone}, a.processes)
        for seed in range(a.seeds):
            runs: list[Run] = []
            for name in CASES:
                lr = Results(saved, name).lr
                cases = [(peers, "") for peers in PEERS]
                cases += [(4, more) for more in MORE if name == "Fashion-MNIST"]
                runs += [(grapevine, (name, a, *case, lr, seed)) for a in ("relay", "dpsgd") for case in cases]
                runs += [(blocking, (name, peers, scale * lr, seed)) for peers in PEERS for scale in SCALES]
            saved.complete({key(run): run for run in runs}, a.processes)
    print("\n".join(tables(saved)))


if __name__ == "__main__":
    main()
