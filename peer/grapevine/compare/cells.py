"""The runs of a comparison, and the files with their results."""

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from grapevine.gossip.algorithms import traits_of
from grapevine.system.output import write_atomically

#: The subfolder of a comparison with the graphs for algorithms that can't use edge weights.
UNWEIGHTED = "without-edge-weights"
#: The name that the single-machine baseline has in place of an algorithm.
ALONE = "one-machine"


def short_name(algorithm: str) -> str:
    """Return the name of an algorithm in tables and plots. A plug-in appears under its class name."""
    return algorithm.rpartition(":")[2]


def method_label(algorithm: str, closing: str) -> str:
    return "one machine" if algorithm == ALONE else f"{short_name(algorithm)} {closing}"


@dataclass(frozen=True, slots=True, order=True)
class Cell:
    """Identifies one run of a comparison. `lr` is None unless the comparison tunes the learning rate."""

    scenario: str
    algorithm: str
    closing: str
    seed: int
    lr: float | None = None

    @property
    def key(self) -> str:
        """The name of the run in file names and messages. It is unique, even if scenario files in two folders have the same name."""
        path = Path(self.scenario)
        digest = hashlib.sha256(self.scenario.encode()).hexdigest()[:8]
        name = path.stem if path.name == self.scenario and not path.suffix else f"{path.stem}-{digest}"
        rate = "" if self.lr is None else f"-lr{self.lr:g}"
        return f"{name}-{self.algorithm.replace(':', '.')}-{self.closing}-{self.seed}{rate}"

    @property
    def label(self) -> str:
        """The name of the method in tables and plots."""
        return method_label(self.algorithm, self.closing)


@dataclass(frozen=True, slots=True)
class CellResult:
    """The result of one run of a comparison.

    Attributes:
        cell: Identifies the run.
        report: Its measurements; see docs/reference/report.md.
        theory: Its predicted throughput; see theory.py.
    """

    cell: Cell
    report: Mapping[str, Any]
    theory: Mapping[str, Any]


def matrix(
    scenarios: Iterable[str], algorithms: Sequence[str], closings: Sequence[str], seeds: int, lr: float | None = None
) -> list[Cell]:
    """Return all runs in their order. All methods of a scenario and seed run one after the other, so a host that becomes slower affects
    them equally. Algorithms without common rounds have no closing policy."""
    return [
        Cell(scenario, algorithm, closing, seed, lr)
        for scenario in scenarios
        for seed in range(seeds)
        for algorithm in algorithms
        for closing in (closings if algorithm != ALONE and traits_of(algorithm).has_rounds else ("none",))
    ]


def save(result: CellResult, folder: Path) -> None:
    """Write the result of a run to the folder of the comparison. Raise OSError."""
    path = folder / "cells" / f"{result.cell.key}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    content = {"cell": asdict(result.cell), "report": result.report, "theory": result.theory}
    write_atomically(path, json.dumps(content).encode())


def load(cell: Cell, folder: Path) -> CellResult | None:
    """Return the result that an earlier, interrupted comparison has saved for this run. Return None if there is no valid file."""
    path = folder / "cells" / f"{cell.key}.json"
    try:
        content = json.loads(path.read_text())
        found = Cell(**content["cell"])
        return CellResult(found, content["report"], content["theory"]) if found == cell else None
    except OSError, ValueError, KeyError, TypeError:
        return None
