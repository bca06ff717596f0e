"""Fine-tune a pretrained ResNet-18, which has BatchNorm, on eight simulated peers with non-IID data.

    python bench/non_iid_fine_tuning.py            # execute the runs that the result file lacks, then print the table
    python bench/non_iid_fine_tuning.py --insert   # also write the table into the docs

The data are Fashion-MNIST. The learning rate falls to 0. The oracle is one machine with the summed batch and all
data. To save time, the convolutions of the last two stages are frozen. It takes about eight minutes of one
core, and needs the packages of `make test-scripts`.
"""

import argparse
import sys
import time
from collections.abc import Mapping
from copy import deepcopy
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from support.learning_tasks import Annealed
from support.result_file import ResultFile
from support.results_page import insert
from support.runs import HERE, Result
from time_to_loss import FIRST_SEED, NON_IID
from torch import nn
from torch.utils.data import TensorDataset

from grapevine.compare.baseline import train_alone
from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from grapevine.training.tasks.vision_data import read_fashion_mnist

PEERS, BATCH, TEST_IMAGES = 8, 16, 500
RING: dict[str, Any] = {"topology": "ring", "correct_drift": False}
FROZEN: dict[str, Any] = {"task": "non_iid_fine_tuning:FrozenStatistics", "lr": 0.002}
#: The options of each run. Those with one peer are oracles.
RUNS: dict[str, dict[str, Any]] = {
    "oracle": {"peers": 1},
    "`ring-all-reduce`": {"algorithm": "ring-all-reduce"},
    "D-PSGD": {},
    "`--no-correct-drift`": {"correct_drift": False},
    "`--topology ring --no-correct-drift`": RING,
    "frozen statistics: oracle": {**FROZEN, "peers": 1},
    "frozen statistics: D-PSGD": FROZEN,
    "frozen statistics: `--topology ring --no-correct-drift`": FROZEN | RING,
}


def images(count: int, *, train: bool) -> TensorDataset:
    pixels, labels = read_fashion_mnist(train=train)
    return TensorDataset((pixels[:count] / 255 - 0.286) / 0.353, labels[:count])


@cache
def pretrained() -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)  # for the new last layer
        model: nn.Module = import_module("timm").create_model(
            "resnet18.a1_in1k", pretrained=True, in_chans=1, num_classes=10
        )
    return model


class ResNet(Annealed):
    eval_batch_size = 250

    def model(self) -> nn.Module:
        model = deepcopy(pretrained())
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(parameter.dim() < 4 or not name.startswith(("layer3", "layer4")))
        return model

    def train_data(self) -> TensorDataset:
        return images(20_000, train=True)

    def test_data(self) -> TensorDataset:
        return images(TEST_IMAGES, train=False)


class FrozenStatistics(ResNet):
    """BatchNorm keeps the pretrained statistics, instead of using those of a peer's batch."""

    def model(self) -> nn.Module:
        model = super().model()
        for layer in model.modules():
            if isinstance(layer, nn.BatchNorm2d):
                layer.register_forward_pre_hook(_use_running_statistics)
        return model


def _use_running_statistics(layer: nn.Module, inputs: object) -> None:
    layer.eval()


def train(settings: Mapping[str, Any], own: Mapping[str, Any]) -> Result:
    """Return the final test accuracy of the mean model and of the worst peer."""
    options = {"task": "non_iid_fine_tuning:ResNet", "optimizer": "adamw", "chunks": 1, "eval_every": 1e6, **settings}
    if own.get("peers") == 1:
        report = train_alone(validated({**options, "batch_size": PEERS * BATCH, **own}), simulated=True)
    else:
        gossip = {"algorithm": "dpsgd", "peers": PEERS, "batch_size": BATCH, **NON_IID}
        report = simulate(validated({**options, **gossip, **own}))
    names = "error", "train_loss", "test_accuracy", "worst_peer_test_accuracy"
    return {name: report[name] for name in names} | {"date": time.strftime("%Y-%m-%d")}


def table(runs: Mapping[str, Result]) -> str:
    date = max(run["date"] for run in runs.values())
    lines = [f"| one run each, {date} | training loss | test accuracy | of the worst peer |", "|---|--:|--:|--:|"]
    for name in RUNS:
        run = runs[name]
        if run["error"] or run["train_loss"] is None:
            lines.append(f"| {name} | diverges | | |")
        else:
            mean, worst = run["test_accuracy"], run["worst_peer_test_accuracy"] or run["test_accuracy"]
            lines.append(f"| {name} | {run['train_loss']:.3f} | {100 * mean:.1f} % | {100 * worst:.1f} % |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out",
        type=Path,
        default=HERE / "results" / "non_iid_fine_tuning.json",
        help="use a new file to measure again",
    )
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--seed", type=int, default=FIRST_SEED)
    parser.add_argument("--insert", action="store_true")
    given = parser.parse_args()
    sys.path.append(str(Path(sys.prefix) / "vision"))  # where the Makefile installs timm
    settings = {"max_rounds": given.steps, "lr": given.lr, "seed": given.seed, "eval_samples": TEST_IMAGES}
    file = ResultFile(given.out, settings)
    for name, own in RUNS.items():
        if name not in file.runs:
            file.add(name, train(settings, own))
            print(f"{name}: {file.runs[name]}", flush=True)
    print(text := table(file.runs))
    if given.insert:
        insert("non-IID fine-tuning", text)


if __name__ == "__main__":
    main()
