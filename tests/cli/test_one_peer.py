"""Tests that a task with `--peers 1` trains like a plain loop, and that no message refers to other peers."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from grapevine.options.methods import METHODS
from grapevine.training.task import Task
from tests.conftest import Grapevine

X = torch.tensor(np.random.default_rng(0).normal(size=(16, 3)), dtype=torch.float32)
Y = X.sum(1, keepdim=True)
TASK = f"{__name__}:FullBatch"
#: With these options, an outer optimizer only applies the inner step.
NO_OUTER_STEP = "--local-steps 1 --outer-lr 1 --outer-momentum 0"


class FullBatch(Task):
    def model(self) -> nn.Module:
        model = nn.Linear(3, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def train_data(self) -> TensorDataset:
        return TensorDataset(X, Y)

    test_data = train_data

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.mse_loss(outputs, targets)


def plain_loop(steps: int, momentum: float = 0.0) -> nn.Module:
    model = FullBatch().model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=momentum)
    for _ in range(steps):
        optimizer.zero_grad()
        torch.autograd.backward(FullBatch().loss(model(X), Y))
        optimizer.step()
    return model


def run(grapevine: Grapevine, command: str) -> str:
    done = grapevine(*command.split(), "--task", TASK)
    assert (done.code, done.err) == (0, "")
    assert not re.search("peers(?! [.]{3})|alone|speedup|consensus|worst", done.out), done.out
    return done.out


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", sorted(METHODS.keys() - {"async-sgd", "qg-dsgdm"}))
def test_the_simulator_computes_a_plain_loop(grapevine: Grapevine, tmp_path: Path, algorithm: str) -> None:
    outer = NO_OUTER_STEP if "outer_lr" in METHODS[algorithm].model_fields else ""
    run(grapevine, f"simulate --peers 1 --algorithm {algorithm} {outer} --max-rounds 4 --report {tmp_path}/report")
    loss = json.loads((tmp_path / "report").read_text())["train_loss"]
    assert loss == pytest.approx(FullBatch().loss(plain_loop(4)(X), Y).item(), rel=1e-4)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("command", "algorithm"), [("up", "shared-batch"), ("peer", "shared-batch"), ("peer", "dpsgd"), ("peer", "matcha")]
)
def test_a_resumed_run_and_its_export_equal_a_plain_loop(
    grapevine: Grapevine, tmp_path: Path, command: str, algorithm: str
) -> None:
    options = f"--algorithm {algorithm} --optimizer momentum --checkpoint {tmp_path}/run --save {tmp_path}/saved"
    for steps in (3, 6):
        run(grapevine, f"{command} --peers 1 {options} --max-rounds {steps} --report {tmp_path}/report")
        assert json.loads((tmp_path / "report").read_text())["samples"] == (steps if command == "up" else 3) * len(X)
        run(grapevine, f"export {tmp_path}/run --save {tmp_path}/exported")
        for name in ("saved", "exported"):
            torch.testing.assert_close(load_file(tmp_path / name), plain_loop(steps, momentum=0.9).state_dict())
            (tmp_path / name).unlink()  # the next command would report that it keeps this file
