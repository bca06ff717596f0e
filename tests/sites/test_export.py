"""Tests the file that `grapevine export` writes for a run of sites."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from rich.console import Console
from safetensors.torch import load_file
from torch import nn

from grapevine.monitoring.terminal.console import Reporter
from grapevine.sites.export import write_mean


def test_a_model_with_batch_norm_loads_strictly(tmp_path: Path) -> None:
    places = {name: [2 * i, [2], "torch.float32"] for i, name in enumerate(["0.running_mean", "0.running_var"])}
    names = json.dumps({**places, "0.num_batches_tracked": None})
    mean: Any = SimpleNamespace(optimizer={"names": names}, model=torch.arange(4.0), position=7)
    write_mean(mean, 2, tmp_path / "model", Reporter(console := Console(record=True)))
    assert "strict=False" not in console.export_text()
    saved = load_file(tmp_path / "model")
    nn.Sequential(nn.BatchNorm1d(2, affine=False)).load_state_dict(saved)
    assert (saved["0.running_var"].tolist(), int(saved["0.num_batches_tracked"])) == ([2.0, 3.0], 7)
