"""The runs of a comparison, and the files with their results. In the code, a run is called a cell: a combination of scenario, algorithm,
closing policy and seed."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.output import write_whole


@dataclass(frozen=True, slots=True, order=True)
class Cell:
    """Identifies one run of a comparison."""

    scenario: str
    algorithm: str
    closing: str
    seed: int

    @property
    def key(self) -> str:
        """The name of the run in file names and messages. It is unique, even if scenario files in two folders have the same name."""
        path = Path(self.scenario)
        name = path.stem if path.name == self.scenario and not path.suffix else f"{path.stem}-{_short(self.scenario)}"
        return f"{name}-{self.algorithm}-{self.closing}-{self.seed}"

    @property
    def label(self) -> str:
        """The name of the method in tables and plots. A method is a combination of algorithm and closing policy."""
        return f"{self.algorithm} {self.closing}"


def _short(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]


@dataclass(frozen=True, slots=True)
class CellResult:
    """The result of one run of a comparison. report: the report of the run, see docs/reference/report.md. theory: the speed that the run
    should have in theory, see peer/compare/theory.py."""

    cell: Cell
    report: Mapping[str, Any]
    theory: Mapping[str, Any]


def matrix(scenarios: Iterable[str], algorithms: Sequence[str], closings: Sequence[str], seeds: int) -> list[Cell]:
    """Return all combinations of scenario, algorithm, closing policy and seed, in the order in which they run.

    seeds: the number of seeds. For each scenario and seed, all methods (an algorithm with a closing policy) run one after the other. So if
    the machine becomes slower later, this affects all methods equally. Algorithms without common rounds have no closing policy, so they run
    only once for each scenario and seed."""
    return [
        Cell(scenario, algorithm, closing, seed)
        for scenario in scenarios
        for seed in range(seeds)
        for algorithm in algorithms
        for closing in (closings if ALGORITHMS[algorithm].has_rounds else ("none",))
    ]


def save(result: CellResult, folder: Path) -> None:
    """Write the result of a run to the folder of the comparison. Raise OSError."""
    path = folder / "cells" / f"{result.cell.key}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    content = {"cell": asdict(result.cell), "report": result.report, "theory": result.theory}
    write_whole(path, path.with_suffix(".partial"), memoryview(json.dumps(content).encode()))


def load(cell: Cell, folder: Path) -> CellResult | None:
    """Return the result that an earlier, interrupted comparison has saved for this run. Return None if there is no valid file."""
    path = folder / "cells" / f"{cell.key}.json"
    try:
        content = json.loads(path.read_text())
        found = Cell(**content["cell"])
        return CellResult(found, content["report"], content["theory"]) if found == cell else None
    except (OSError, ValueError, KeyError, TypeError):
        return None
