"""Follows the guide's steps to return to the checkpoints from before a fault."""

import shutil
from pathlib import Path

import pytest
import torch

from tests.scripts.machines import Start

#: The second site becomes faulty in epoch 8, if the variable FAULT is set. The right weights are all 1.
SCRIPT = """
import os, sys, time, torch

torch.manual_seed(site := int(sys.argv[1]))
data, model = torch.randn(80, 4), torch.nn.Linear(4, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
for epoch in range(12):
    for x in torch.utils.data.DataLoader(data, 8):
        scale = 1000 if site and epoch >= 8 and "FAULT" in os.environ else 1
        optimizer.zero_grad()
        (model(x) - scale * x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        time.sleep(0.03)
    for name in ("last", epoch):
        torch.save(model.state_dict(), f"{name}.pt")
torch.save(model.state_dict(), "final.pt")
"""


def damaged(folder: Path) -> set[str]:
    return {path.stem for path in folder.glob("*.pt") if torch.load(path)["weight"].abs().max() > 2}


@pytest.mark.nightly
@pytest.mark.processes
def test_the_kept_checkpoints_undo_the_damage_of_a_dispute(machine: Start, tmp_path: Path) -> None:
    (home := tmp_path / "home").mkdir()
    (home / "train.py").write_text(SCRIPT)
    command = "run --local 2 --partition own --checkpoint saved train.py {peer}"
    output = machine(*command.split(), folder=home, FAULT="1").finish()
    assert damaged(home) == {"8", "9", "10", "11", "last", "final"}, output
    kept = min(home.glob("saved/before-round-*"), key=lambda each: (len(each.name), each.name))
    for each in home.glob("saved/peer-*"):
        shutil.rmtree(each)
    shutil.copytree(kept, home / "saved", dirs_exist_ok=True)
    output = machine(*command.split(), folder=home).finish()
    assert not damaged(home), output
    assert "the run is at step" in output
    assert len([*home.glob("*.pt*")]) == 14
