"""Check that the default outer momentum does not raise the held-out loss: with high rates, BatchNorm, a pretrained model, and faults.

    python bench/outer_momentum.py            # execute the runs that the result file lacks, then print the table
    python bench/outer_momentum.py --insert   # also write the table into the docs

Eight simulated D-PSGD peers learn Fashion-MNIST for four transfers (bench/uplinks.py), with default options and with `--outer-momentum 0`.
The losses are those of the mean model of the healthy peers, and of the worst one among them. It takes about 20 minutes of one core, and
needs timm and the Debian package dataset-fashion-mnist.
"""

import argparse
import math
import time
from collections.abc import Mapping
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from non_iid_fine_tuning import images, pretrained
from support.learning_tasks import CNN, Annealed, small_images
from support.result_file import ResultFile
from support.results_page import insert
from support.runs import HERE, Result
from support.settings import GPT2_HOME
from time_to_loss import FIRST_SEED, prepare
from torch import nn
from torch.utils.data import TensorDataset
from uplinks import simulate_setting

TEST_IMAGES = 5000


class Tested(CNN):
    def test_data(self) -> TensorDataset:
        return TensorDataset(*small_images(train=False)[:TEST_IMAGES])


class Normalized(Tested):
    def model(self) -> nn.Module:
        first, relu, second, *rest = super().model().children()
        return nn.Sequential(first, nn.BatchNorm2d(8), relu, second, nn.BatchNorm2d(16), *rest)


@cache
def _features(count: int, *, train: bool) -> TensorDataset:
    """Return the outputs of ResNet-18's first stage, and the labels."""
    (pixels, labels), stage = images(count, train=train).tensors, nn.Sequential(*[*pretrained().children()][:5])
    with torch.no_grad():
        return TensorDataset(torch.cat([stage.eval()(batch) for batch in torch.split(pixels, 500)]), labels)


class Pretrained(Annealed):
    """Fine-tunes the first block of ResNet-18's second stage, which has BatchNorm, with a new head."""

    def model(self) -> nn.Module:
        block = deepcopy(pretrained().get_submodule("layer2.0"))
        return nn.Sequential(block, nn.AvgPool2d(2), nn.Flatten(), nn.Linear(128 * 2 * 2, 10)).train()

    def train_data(self) -> TensorDataset:
        return _features(40_000, train=True)

    def test_data(self) -> TensorDataset:
        return _features(TEST_IMAGES // 2, train=False)


class Row(NamedTuple):
    options: Mapping[str, Any]
    scenario: str = ""
    transfer: int = 500


#: The rate is that of one machine with as many samples. The other rates in `ROWS` are estimates.
USUAL = {"task": "outer_momentum:Tested", "lr": 0.011}
ROWS = {
    "CNN": Row({}),
    "SGD, the rate of the global batch": Row({"lr": 0.06}),
    "AdamW, the rate of the global batch": Row({"optimizer": "adamw", "lr": 0.008}),
    "AdamW, twice that rate": Row({"optimizer": "adamw", "lr": 0.016}),
    "BatchNorm": Row({"task": "outer_momentum:Normalized"}),
    "a peer is killed halfway": Row({}, "[[crash]]\npeer = 3\nat = 330\n"),
    "a peer's inputs are 255 times too large": Row({}, "[[fault]]\npeer = 3\nat = 165\ninput_scale = 255\n"),
    "a peer has wrong labels": Row({}, "[[fault]]\npeer = 3\nwrong_labels = true\n"),
    "mildly non-IID, `--alpha 10`": Row({"partition": "dirichlet", "alpha": 10}, transfer=250),
    "non-IID, `--alpha 1`": Row({"partition": "dirichlet", "alpha": 1}, transfer=250),
    "strongly non-IID, `--alpha 0.1`": Row({"partition": "dirichlet", "alpha": 0.1}, transfer=250),
    "a pretrained block of ResNet-18, AdamW": Row(
        {"task": "outer_momentum:Pretrained", "optimizer": "adamw", "lr": 0.001}, transfer=200
    ),
}
COLUMNS: dict[str, dict[str, Any]] = {"default": {}, "`--outer-momentum 0`": {"outer_momentum": 0}}


def train(row: Row, column: str) -> Result:
    options = {**USUAL, **row.options, **COLUMNS[column], "max_rounds": 4 * row.transfer, "seed": FIRST_SEED}
    report = simulate_setting(GPT2_HOME.with_transfer(row.transfer, "CNN"), options, row.scenario)
    healthy = (each for each in report["peers"] if not (row.scenario and each["peer"] == 3))
    losses = [math.inf if each["test_loss"] is None else round(each["test_loss"], 4) for each in (report, *healthy)]
    return {"loss": losses[0], "worst": max(losses[1:]), "error": report["error"], "date": time.strftime("%Y-%m-%d")}


def table(runs: Mapping[str, Result]) -> str:
    def cell(run: Result) -> str:
        return "diverges" if run["error"] else f"{run['loss']:.3f} ({run['worst']:.3f})"

    date = max(run["date"] for run in runs.values())
    lines = [f"| held-out loss (worst peer), {date} | transfer | {' | '.join(COLUMNS)} |", "|---|--:|--:|--:|"]
    for name, row in ROWS.items():
        lines.append(f"| {name} | {row.transfer} | {' | '.join(cell(runs[f'{name}: {each}']) for each in COLUMNS)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out", type=Path, default=HERE / "results" / "outer_momentum.json", help="use a new file to measure again"
    )
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--insert", action="store_true")
    given = parser.parse_args()
    file = ResultFile(given.out, {"seed": FIRST_SEED})
    runs = {f"{name}: {column}": (train, (row, column)) for name, row in ROWS.items() for column in COLUMNS}
    file.complete(runs, given.processes, prepare)
    print(text := table(file.runs))
    if given.insert:
        insert("outer momentum", text)


if __name__ == "__main__":
    main()
