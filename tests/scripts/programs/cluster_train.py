"""The train.py of the guide "Start a cluster". It prints each step, and writes a log and a model."""

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=1)
parser.add_argument("--until", type=Path, help="step 10 waits for this file, and step 20 for one with the suffix .2")
parser.add_argument("--needs", help="a module")
parser.add_argument("--fails", action="store_true")
parser.add_argument("--polite", action="store_true", help="end with exit code 0 after SIGTERM or SIGUSR1")
parser.add_argument("--warned", action="store_true", help="save and go on after SIGUSR1 or SIGUSR2")
parser.add_argument("words", nargs="*")
options = parser.parse_args()
if options.polite:
    for each in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(each, lambda *_: sys.exit())
if options.needs:
    __import__(options.needs)
assert not {"SLURM_PROCID", "SLURM_NTASKS"} & {*os.environ}
print("words", json.dumps(options.words), os.environ.get("GREETING"))

torch.manual_seed(0)
x, y = torch.randn(64, 8), torch.randn(64, 1)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
Path("out").mkdir(exist_ok=True)


def save(number: int, frame: object) -> None:
    torch.save(model.state_dict(), "warned.pt")
    os.write(2, f"got {signal.Signals(number).name}\n".encode())


for each in (signal.SIGUSR1, signal.SIGUSR2) if options.warned else ():
    signal.signal(each, save)
for step in range(10 * options.epochs):
    while options.until and step in (10, 20) and not options.until.with_suffix(".2" * (step == 20)).exists():
        time.sleep(0.05)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(x), y)
    loss.backward()
    optimizer.step()
    print(f"step {step} loss {loss.item():.3f}")
    print(f"progress {step}", file=sys.stderr)
    if step == 4:
        torch.save(model.state_dict(), "out/early.pt")
    if options.fails and step == 5:
        raise RuntimeError("the script has a bug")
torch.save(model.state_dict(), "out/model.pt")
