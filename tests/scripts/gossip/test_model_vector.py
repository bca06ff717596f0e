"""Tests which tensors of a script travel with gossip."""

from pathlib import Path

import pytest
import torch
from torch import nn

from grapevine.scripts.runtime.state.model_buffers import ModelBuffers
from grapevine.sites.core.model_vector import mixed_buffers
from tests.scripts.gossip.runs import printed, run_local
from tests.scripts.machines import Start

#: Only one peer raises its weights, by the smallest step of bfloat16.
SMALL_UPDATES = """
import sys, torch

weights = [torch.nn.Parameter(torch.ones(1, dtype=each)) for each in (torch.bfloat16, torch.float32)]
optimizer = torch.optim.SGD(weights, 1.0)
for x in torch.utils.data.DataLoader(torch.ones(20), 1):
    optimizer.zero_grad()
    (sum(weights) * x * -(sys.argv[1] == "site=0") / 128).mean().backward()
    optimizer.step()
for name, weight in zip(("rounded", "exact"), weights):
    print(name, 128 * (weight.item() - 1))
"""


@pytest.mark.parametrize(("size", "has_own_data", "travels"), [(4, False, True), (4, True, False), (100, False, False)])
def test_large_buffers_and_those_of_sites_stay(size: int, has_own_data: bool, travels: bool) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model.register_buffer("table", torch.ones(size))
    parameters = [*model.parameters()]
    found = mixed_buffers(ModelBuffers().of(parameters, parameters), parameters, has_own_data=has_own_data)
    assert sorted(each.name for each in found) == ["running_mean", "running_var", *["table"] * travels]


@pytest.mark.slow
def test_the_mean_of_small_bfloat16_updates_is_kept(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SMALL_UPDATES)
    options = "--algorithm dpsgd --no-mix-gradients --closing barrier"
    for output in run_local(machine, tmp_path, 2, options, script="script.py"):
        assert printed("exact", output) > 4
        assert printed("rounded", output) == pytest.approx(printed("exact", output), abs=1)
