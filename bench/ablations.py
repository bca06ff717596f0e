"""Measure each heuristic of the default round of D-PSGD, on and off, in a small scenario for which it is meant.

    python bench/ablations.py [--seeds 3] [--only grace allowance] [--insert]

Tasks run in the simulator, and scripts with real daemons on the virtual clock. Both runs of a pair have the same seed. A heuristic
without an option is turned off by a patch. A seed takes about three minutes of CPU time.
"""

import argparse
import logging
import math
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from statistics import fmean
from types import MappingProxyType
from typing import Any, Final, NamedTuple
from unittest import mock

sys.path.insert(1, str(Path(__file__).resolve().parents[1]))  # for tests.virtual

import torch
from support.link_cells import BATCH, MODEL_BYTES, STEP_SECONDS, Cell, Clusters, loss_of, scaled_limits
from support.result_file import ResultFile
from support.results_page import ROOT, insert
from torch import Tensor, nn

from grapevine.gossip.core.effects import Mix
from grapevine.gossip.exchange.slices import SlicedEdge
from grapevine.gossip.mixing.slice_mixing import SliceMixing
from grapevine.sim.simulator import Simulation
from grapevine.training.chunks.passes import PassPlanner
from grapevine_topology import RoundPlan
from tests.virtual.gossip.cluster import Plan, simulate
from tests.virtual.gossip.script import Problem

STEPS: Final = 100
Options = Mapping[str, Any]
Patch = Callable[[], AbstractContextManager[object]]


class TaskRun(NamedTuple):
    """A simulation that lasts for `STEPS` steps of a normal peer.

    Attributes:
        far_link: The round trip between peers 0 and 1, in steps, if it differs from that of the cell.
        fault: The fault of peer 1, as in a scenario file.
        is_one_pass: Whether the task can't split its batch, as with class weights.
    """

    cell: Cell
    options: Options = MappingProxyType({})
    far_link: float = 0.0
    fault: str = ""
    is_one_pass: bool = False

    def _write_scenario(self, folder: Path) -> Path:
        cell, peers = self.cell, range(self.cell.peers)
        far = self.far_link * STEP_SECONDS / 2 or cell.latency
        rows = (",".join(str(far if i + j == 1 else cell.latency * (i != j)) for j in peers) for i in peers)
        (folder / "latency.csv").write_text("\n".join(rows))
        text = f'[network]\nmatrix = "latency.csv"\njitter = "{cell.jitter}s"\nbandwidth = "{cell.bandwidth(0, 0) / 1e6}MB/s"\n'
        (path := folder / "scenario.toml").write_text(text + (self.fault and f"[[fault]]\npeer = 1\n{self.fault}"))
        return path

    def __call__(self, seed: int, changes: Options) -> dict[str, float]:
        one_pass = mock.patch.object(PassPlanner, "chunks", property(lambda planner: planner.batch_chunks))
        with tempfile.TemporaryDirectory() as folder, one_pass if self.is_one_pass else nullcontext():
            run = {"seed": seed, "max_seconds": STEPS * STEP_SECONDS, "scenario": self._write_scenario(Path(folder))}
            simulation = Simulation(self.cell.config(**{**run, **self.options, **changes}))
            simulation.run()
        models = torch.stack(
            [each.algorithm.state.params for each in simulation.peers if not (self.fault and each.peer == 1)]
        )
        samples = sum(each.totals.samples for each in simulation.peers)
        assert simulation.evaluator is not None
        loss = simulation.evaluator.loss if "task" in self.options else loss_of
        return {**losses(models, loss), "throughput": samples / (self.cell.peers * STEPS * BATCH)}


class ScriptRun(NamedTuple):
    """Four scripts with Adam and disjoint classes make `STEPS` steps. A link needs `transfer` steps for the model."""

    transfer: float

    def __call__(self, seed: int, changes: Options) -> dict[str, float]:
        torch.manual_seed(seed)
        task, peers = Clusters(), 4
        model, (inputs, targets) = task.model(), task.train_data().tensors
        shares = [(targets % peers == peer).nonzero()[:, 0] for peer in range(peers)]
        batches = [each[torch.randint(len(each), (STEPS, BATCH))] for each in shares]

        def gradient(peer: int, step: int, weights: Tensor) -> Tensor:
            nn.utils.vector_to_parameters(weights, model.parameters())
            loss = task.loss(model(inputs[batches[peer][step]]), targets[batches[peer][step]])
            return nn.utils.parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()]))

        first = nn.utils.parameters_to_vector(model.parameters()).detach()
        problem = Problem(first, gradient, lr=ADAM["lr"], momentum=0.9, is_adam=True)
        options = {"algorithm": "dpsgd", "partition": "own", "topology": "ring", **changes}
        bandwidth = MODEL_BYTES / (self.transfer * STEP_SECONDS)
        scripts = simulate(Plan(problem, options, (), peers, STEPS, seed=seed, bandwidth=bandwidth)).scripts
        return losses(torch.stack([each.states[max(each.states)][0] for each in scripts]))


def losses(models: Tensor, loss: Callable[[Tensor], float] = loss_of) -> dict[str, float]:
    """Return the mean loss of these models [peers, d], and the loss of their mean."""
    return {"own": fmean(map(loss, models)), "mean": loss(models.mean(0))}


def replaced(name: str, value: object) -> Patch:
    return partial(mock.patch, f"grapevine.{name}", value)


def planned_weights() -> AbstractContextManager[object]:
    """Give a sliced edge only its weight in the mixing matrix."""
    original = SliceMixing._exchange

    def exchange(self: SliceMixing, plan: RoundPlan, peers: frozenset[int]) -> Mix:
        return original(self, plan, peers)._replace(weights=dict(zip(plan.neighbors, plan.weights, strict=True)))

    return mock.patch.object(SliceMixing, "_exchange", exchange)


def no_offsets() -> AbstractContextManager[object]:
    """Begin the walk of every edge at the first element."""
    original = SlicedEdge.__init__
    return mock.patch.object(SlicedEdge, "__init__", lambda self, costs, _, *more: original(self, costs, (0, 0), *more))


def only_halves() -> AbstractContextManager[object]:
    original = SlicedEdge.header
    return mock.patch.object(
        SlicedEdge, "header", lambda *args, **options: original(*args, **options)._replace(allows_whole=False)
    )


class Ablation(NamedTuple):
    """A row of the table. `off` has the options or the patch that turn the heuristic off."""

    title: str
    scenario: str
    run: TaskRun | ScriptRun
    off: Options | Patch


FAST, SLOW = Cell(4, "ring", 0.01, 0.01), Cell(4, "ring", 0.01, 200)
CHUNKS: Final[Options] = {"chunks": 0, "chunk_seconds": STEP_SECONDS / 8}
IID: Final[Options] = {"partition": "iid", "alpha": None}
ADAM: Final[Options] = {"optimizer": "adam", "lr": 0.003, "alpha": 0.1}
NO_GRACE: Final = replaced("gossip.round_closing.grace.FRACTION", 0.0)
NO_SPREADER: Final = replaced("assembly.parts.Spreader", lambda num_params: None)
NO_ALLOWANCE: Final = replaced(
    "gossip.round_closing.allowance.Allowance.extend", lambda self, round, opened_at, now: now
)
NO_LATE_LIMIT: Final = replaced("gossip.exchange.carrying.late_weight", lambda weight, num_links: weight)
ABLATIONS: Final = {
    "grace": Ablation(
        "`Grace`",
        "IID, batches in one pass, three peers 10 % slower, `--lr 0.1`",
        TaskRun(FAST, {**CHUNKS, **IID, "lr": 0.1, "straggler": ["1=1.1x", "2=1.1x", "3=1.1x"]}, is_one_pass=True),
        NO_GRACE,
    ),
    "grace-digits": Ablation(
        "`Grace`",
        "the same with the training loss of `digits`, 2 to 6 % slower",
        TaskRun(
            FAST,
            {**CHUNKS, **IID, "task": "digits", "lr": 0.1, "straggler": ["1=1.02x", "2=1.04x", "3=1.06x"]},
            is_one_pass=True,
        ),
        NO_GRACE,
    ),
    "spreader": Ablation(
        "`Spreader`",
        "batches in one pass, a 4x straggler",
        TaskRun(FAST, {**CHUNKS, "alpha": 0.1, "straggler": ["0=4x"]}, is_one_pass=True),
        NO_SPREADER,
    ),
    "spreader-sgd": Ablation(
        "`Spreader`",
        "the same with plain SGD, `--lr 0.4`",
        TaskRun(FAST, {**CHUNKS, "alpha": 0.1, "straggler": ["0=4x"], "optimizer": "sgd", "lr": 0.4}, is_one_pass=True),
        NO_SPREADER,
    ),
    "allowance": Ablation(
        "allowance",
        "six peers, one link with round trip 1, `--max-staleness 0`",
        TaskRun(FAST._replace(peers=6), {**CHUNKS, "max_staleness": 0}, far_link=1),
        NO_ALLOWANCE,
    ),
    "allowance-far": Ablation(
        "allowance",
        "the same with round trip 5",
        TaskRun(FAST._replace(peers=6), {**CHUNKS, "max_staleness": 0}, far_link=5),
        NO_ALLOWANCE,
    ),
    "late-limit": Ablation(
        "limit of late weights",
        "MATCHA, round trip 3 with jitter, `--mixing-order mix-first`",
        TaskRun(Cell(4, "matcha", 3, 0.5, "jitter"), {"mixing_order": "mix-first"}),
        NO_LATE_LIMIT,
    ),
    "late-limit-dense": Ablation(
        "limit of late weights",
        "the same with eight peers on a complete graph, `--budget 0.2`",
        TaskRun(
            Cell(8, "matcha", 3, 0.5, "jitter"), {"mixing_order": "mix-first", "topology": "complete", "budget": 0.2}
        ),
        NO_LATE_LIMIT,
    ),
    "slice-limit": Ablation(
        "limit of slice weights (off: 1/2)",
        "complete graph, round trip 1.5 with jitter",
        TaskRun(Cell(4, "ring", 1.5, 0.1, "jitter"), {"topology": "complete"}),
        replaced("gossip.exchange.carrying.slice_weight", lambda own, others, model_size: 0.5),
    ),
    "slice-weight": Ablation("larger weight of a sliced edge", "transfer 200", TaskRun(SLOW), planned_weights),
    "slice-weight-dense": Ablation(
        "larger weight of a sliced edge",
        "IID, eight peers on `random-regular`, transfer 100",
        TaskRun(Cell(8, "ring", 0.01, 100), {**IID, "topology": "random-regular", "lr": 0.04}),
        planned_weights,
    ),
    "offsets": Ablation("start offsets of the edges", "transfer 200", TaskRun(SLOW), no_offsets),
    "round-trips": Ablation(
        "`ROUND_TRIPS` (off: 1)",
        "round trip 0.8, transfer 50",
        TaskRun(Cell(4, "ring", 0.8, 50)),
        replaced("gossip.exchange.slices.ROUND_TRIPS", 1),
    ),
    "patience": Ablation(
        "`PATIENCE` (off: 1)",
        "round trip 0.05 with jitter",
        TaskRun(Cell(4, "ring", 0.05, 0.01, "jitter")),
        replaced("gossip.core.link_model.PATIENCE", 1),
    ),
    "patience-uncorrected": Ablation(
        "`PATIENCE` (off: 1)",
        "the same with `--no-correct-drift`",
        TaskRun(Cell(4, "ring", 0.05, 0.01, "jitter"), {"correct_drift": False}),
        replaced("gossip.core.link_model.PATIENCE", 1),
    ),
    "patience-iid": Ablation(
        "`PATIENCE` (off: 1)",
        "the same with IID data, `--lr 0.1`",
        TaskRun(Cell(4, "ring", 0.05, 0.01, "jitter"), {**IID, "lr": 0.1}),
        replaced("gossip.core.link_model.PATIENCE", 1),
    ),
    "quantization": Ablation("quantization", "transfer 200", TaskRun(SLOW), {"wire_dtype": "fp32"}),
    "sample-weights": Ablation(
        "sample weights",
        "IID, two 8x stragglers",
        TaskRun(FAST, {**CHUNKS, **IID, "straggler": ["0=8x", "2=8x"]}),
        {"weighting": "peers"},
    ),
    "quarantine": Ablation(
        "quarantine",
        "IID, one peer's inputs times 255",
        TaskRun(FAST, IID, fault="input_scale = 255"),
        {"quarantine": False},
    ),
    "drift": Ablation("drift correction", "ring of four", TaskRun(FAST), {"correct_drift": False}),
    "drift-slow": Ablation(
        "drift correction", "round trip 0.3, transfer 20", TaskRun(Cell(4, "ring", 0.3, 20)), {"correct_drift": False}
    ),
    "drift-very-slow": Ablation(
        "drift correction", "the same with transfer 200", TaskRun(Cell(4, "ring", 0.3, 200)), {"correct_drift": False}
    ),
    "drift-near": Ablation("drift correction", "transfer 200", TaskRun(SLOW), {"correct_drift": False}),
    "drift-straggler": Ablation(
        "drift correction",
        "batches in one pass, a 4x straggler",
        TaskRun(FAST, {**CHUNKS, "alpha": 0.1, "straggler": ["0=4x"]}, is_one_pass=True),
        {"correct_drift": False},
    ),
    "drift-script": Ablation(
        "drift correction", "a script with Adam, transfer 1.5", ScriptRun(1.5), {"correct_drift": False}
    ),
    "whole-edge": Ablation(
        "whole model on a single slow edge",
        "eight peers on `base`, round trip 0.3",
        TaskRun(Cell(8, "base", 0.3, 0.01)),
        only_halves,
    ),
    "task-moments": Ablation("mixed moments of a task", "Adam", TaskRun(FAST, ADAM), {"mix_moments": False}),
    "script-moments": Ablation("mixed moments of a script", "Adam, transfer 20", ScriptRun(20), {"mix_moments": False}),
    "script-moments-faster": Ablation(
        "mixed moments of a script", "Adam, transfer 1.5", ScriptRun(1.5), {"mix_moments": False}
    ),
}


def measure(ablation: Ablation, seed: int) -> dict[str, dict[str, float]]:
    """Return the figures with the heuristic and without it."""
    patch, changes = (ablation.off, {}) if callable(ablation.off) else (nullcontext, ablation.off)
    with scaled_limits():
        runs = {"on": ablation.run(seed, {})}
        with patch():
            runs["off"] = ablation.run(seed, changes)
    return {side: {name: round(value, 4) for name, value in run.items()} for side, run in runs.items()}


def _cell(pairs: list[dict[str, Any]], figure: str, digits: int) -> str:
    if figure not in pairs[0]["on"]:
        return "–"
    means = (fmean(pair[side][figure] for pair in pairs) for side in ("on", "off"))
    return " / ".join(f"{each:.{digits}f}" if each < 100 else "diverges" for each in means)


def table(runs: Mapping[str, dict[str, Any]]) -> str:
    """Return the means over the seeds as Markdown."""
    head = [
        "on / off",
        "scenario",
        "loss of the peers",
        "seeds in which it is lower",
        "loss of their mean",
        "throughput",
    ]
    rows = [head, ["---", "---", *["--:"] * 4]]
    for name, ablation in ABLATIONS.items():
        if pairs := [pair for key, pair in runs.items() if key.startswith(f"{name}/")]:
            wins = sum(pair["on"]["own"] < min(math.inf, pair["off"]["own"]) for pair in pairs)  # NaN counts as inf
            cells = (
                _cell(pairs, "own", 3),
                f"{wins} of {len(pairs)}",
                _cell(pairs, "mean", 3),
                _cell(pairs, "throughput", 2),
            )
            rows.append([ablation.title, ablation.scenario, *cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--only", nargs="*", choices=list(ABLATIONS), default=list(ABLATIONS))
    parser.add_argument("--insert", action="store_true", help="write the table into bench/README.md")
    parser.add_argument("--out", type=Path, default=ROOT / "bench" / "results" / "ablations.json")
    given = parser.parse_args()
    logging.disable(logging.ERROR)
    torch.set_num_threads(1)
    file = ResultFile(given.out, {"steps": STEPS})
    for seed in range(given.seeds):
        for name in given.only:
            if (key := f"{name}/{seed}") not in file.runs:
                file.add(key, measure(ABLATIONS[name], seed))
                print(f"{key}: {file.runs[key]}", flush=True)
    print(text := table(file.runs))
    if given.insert:
        insert("ablations", text)


if __name__ == "__main__":
    main()
