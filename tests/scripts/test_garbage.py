"""No tensor waits for the garbage collector. The memory of a GPU does not trigger it, so such tensors would fill the GPU."""

import re
from pathlib import Path

import pytest

from tests.scripts.machines import Start

SCRIPT = """
import gc, time, torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils.data import DataLoader, TensorDataset

class Net(nn.Sequential):
    def forward(self, x):
        time.sleep(0.002 * len(x))
        return super().forward(x)

torch.manual_seed(0)
model = Net(nn.Linear(16, 40), nn.Dropout(0.1), nn.Linear(40, 5000))  # large results, and streamed gradients
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
gc.collect()
gc.disable()
batches, most = [], 0
for x, y in DataLoader(TensorDataset(torch.randn(256, 16), torch.randint(5000, (256,))), 16):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x), y).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    batches.append(StorageWeakRef(x.untyped_storage()))
    most = max(most, sum(not each.expired() for each in batches))
gc.set_debug(gc.DEBUG_SAVEALL)
gc.collect()
print("batches", most, "garbage", sum(issubclass(type(each), torch.Tensor) for each in gc.garbage))
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--split loader", "--algorithm dpsgd"])
def test_an_engine_frees_its_tensors_without_the_collector(options: str, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    output = machine("run", "--local", "2", *options.split(), "train.py").finish()
    found = re.search(r"batches (\d+) garbage (\d+)", output)
    assert found is not None, output
    assert int(found[1]) <= 3
    assert int(found[2]) == 0
