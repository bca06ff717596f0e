"""An emulated accelerator that counts its samples, and the line that reports them with the result of a script."""

import json
import os
import time

import torch
from torch import nn

#: The seconds for each sample.
PAUSE = float(os.environ.get("PAUSE", "0.008"))
rows = 0


class Slow(nn.Module):
    """Takes time for each sample, as an accelerator does, and counts the samples that this process has computed."""

    def __init__(self, factor=1):
        super().__init__()
        self.factor = factor

    def forward(self, x):
        global rows
        rows += len(x)
        time.sleep(PAUSE * self.factor * len(x))
        return x


def report(name, model, figures):
    """Print the weights, the figures that the script has logged, and the number of samples since the last report."""
    global rows
    weights = torch.cat([each.flatten().float() for each in model.state_dict().values()]).tolist()
    print("\nRESULT", json.dumps({"name": name, "rows": rows, "figures": figures, "weights": weights}), flush=True)
    rows = 0
