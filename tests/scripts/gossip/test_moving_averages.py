"""Tests that the peers of an unchanged script end with the mean of their moving averages, and keep their other copies."""

import json
import re
from pathlib import Path

import pytest
import torch

from tests.scripts.gossip.runs import run_local
from tests.scripts.machines import Start

#: Each peer has other targets. The copies are printed before and after the end of the loop.
SCRIPT = """
import copy, sys, torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

class Holder:
    def __init__(self, module):
        self.shadow = {name: each.detach().clone() for name, each in module.named_parameters()}

site = int(sys.argv[1].removeprefix("site="))
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))
optimizer = torch.optim.SGD(model.parameters(), 0.02)
smooth, follower, ema, frozen = AveragedModel(model), copy.deepcopy(model), Holder(model), copy.deepcopy(model)

def show(name):
    tensors = smooth.module[0].weight, follower[0].weight, ema.shadow["0.weight"], frozen[0].weight, best["0.weight"]
    print(name, torch.stack(tensors).flatten(1).tolist())

seen = set()
for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(160, 4), 8, shuffle=True)):
    seen.update(range(8 * step, 8 * step + len(x)))
    optimizer.zero_grad()
    (model(x) - x[:, 2 * site : 2 * site + 2]).square().mean().backward()
    optimizer.step()
    smooth.update_parameters(model)
    for new, one, other in zip(model.parameters(), follower.parameters(), ema.shadow.values()):
        one.data.lerp_(new.data + 0.001 * site, 0.1)
        other.lerp_(new.data + 0.001 * site, 0.3)
    if step == 5 + 5 * site:
        best = copy.deepcopy(model.state_dict())
    if step == 19:
        show("before")
show("after")
print("seen", len(seen))
torch.save([smooth.state_dict(), ema.shadow], "averages.pt")
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("options", "averaged"),
    [
        ("--algorithm dpsgd --closing barrier", [0, 1, 2]),
        pytest.param("--algorithm dpsgd --partition own", [0, 2], marks=pytest.mark.nightly),
        pytest.param("--partition own", [0, 2], marks=pytest.mark.nightly),
    ],
)
def test_the_averages_get_their_mean(options: str, averaged: list[int], machine: Start, tmp_path: Path) -> None:
    """With private data, the follower may be a personal model, because no name says that it is an average."""
    (tmp_path / "train.py").write_text(SCRIPT)
    outputs = run_local(machine, tmp_path, 2, options, script="train.py")
    before, after = (
        torch.tensor([json.loads(re.findall(rf"(?m)^{name} (\[.*)", each)[0]) for each in outputs])
        for name in ("before", "after")
    )
    assert not before[0, 1].equal(before[1, 1])
    before[:, averaged] = before[:, averaged].mean(0)
    torch.testing.assert_close(after, before, atol=1e-6, rtol=0)
    assert after[0, averaged].equal(after[1, averaged])
    assert not any("averages.pt holds" in each or ("different models" in each and 1 in averaged) for each in outputs), (
        outputs
    )


@pytest.mark.nightly
def test_a_script_that_resumes_after_its_loop_has_the_same_averages_and_variables(
    machine: Start, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    options = "--algorithm dpsgd --closing barrier --checkpoint saved"
    first, again = (run_local(machine, tmp_path, 2, options, script="train.py") for _ in range(2))
    for one, other in zip(first, again, strict=True):
        assert "seen 160" in other
        expected, found = (torch.tensor(json.loads(re.findall(r"(?m)^after (\[.*)", each)[0])) for each in (one, other))
        torch.testing.assert_close(found, expected, atol=1e-6, rtol=0)
