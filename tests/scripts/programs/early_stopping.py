"""A script whose validation loss is lowest in the third of its epochs, and which stops five epochs later.

SCORE selects how it reads the loss. From step 52 on, it is slow until the file GO exists."""

import copy
import os
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randn(80, 2) / 10), batch_size=8, shuffle=True)
model = nn.Linear(2, 1)
nn.init.zeros_(model.bias)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1)
best: Any = float("inf")
step = num_bad = 0
# Lightning also avoids the names of existing files.
path = Path("best-v1.pt" if os.environ["SCORE"] == "numpy" and Path("best.pt").exists() else "best.pt")
for epoch in range(20):
    model.train()
    for (x,) in loader:
        optimizer.zero_grad()
        assert int(torch.ones(len(x)).sum()) == len(x)
        nn.functional.mse_loss(model(x), torch.ones(len(x), 1)).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        step += 1
        print(f"step {step} has {len(x)} samples", flush=True)
        while step == 52 and not Path(os.environ.get("READY", ".")).exists():
            time.sleep(0.02)
        # The pauses grow, so that a restarted peer catches up before the end on a busy machine too.
        until = time.monotonic() + (100 if step == 79 else 0.3 * 1.1 ** (step - 52))
        while step >= 52 and time.monotonic() < until and not Path(os.environ.get("GO", ".")).exists():
            time.sleep(0.02)
    model.eval()
    with torch.no_grad():
        output = model(torch.zeros(4, 2))
    errors, kind = (output - 0.45).abs(), os.environ["SCORE"]
    score = errors.mean() if kind == "tensor" else errors.numpy().mean()
    if kind == "boxes":  # as in a detector, the number of values depends on the weights
        boxes = errors[0].expand(1000)[torch.arange(1000) < 1000 * output[0]]
        score = boxes.numpy().mean()
    scheduler.step(score)
    if score < best:
        best, num_bad, best_state = score, 0, copy.deepcopy(model.state_dict())
        path.unlink(missing_ok=True)
        torch.save(best_state, path)
    else:
        num_bad += 1
    print(f"result {epoch}: {score:.3f}, best {best:.3f}, {num_bad} bad, lr {scheduler.get_last_lr()}")
    if num_bad == 5:
        break
print(f"result in memory: {best_state['bias'].item():.3f}, on disk: {torch.load(path)['bias'].item():.3f}")
