"""`grapevine export` for a run of sites: save the mean of their snapshots as a state dict."""

import json
import math
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from grapevine.checkpoints.packing import pack
from grapevine.checkpoints.snapshot import Snapshot
from grapevine.monitoring.report.earlier_models import replace_model
from grapevine.monitoring.terminal.console import Reporter
from grapevine.system.exit_codes import ConfigError
from grapevine.system.output import OutputFile
from grapevine.system.version import __version__

COUNTER: Final = "num_batches_tracked"


def write_mean(mean: Snapshot, num_peers: int, path: Path, reporter: Reporter) -> None:
    """Write the model of a gossip script, given as the mean of `num_peers` snapshots, to a file. Raises ConfigError and Fatal."""
    weights = {}
    try:
        places = json.loads(mean.optimizer["names"])
        for name, (start, shape, kind) in filter(lambda item: item[1], places.items()):
            dtype = getattr(torch, kind.removeprefix("torch."))
            values = mean.model[start : start + math.prod(shape) * (1 + dtype.is_complex)]
            values = values.clone().view(torch.complex64) if dtype.is_complex else values
            weights[name] = values.view(shape).to(dtype)
        for name in places.keys() - weights.keys():
            # Each site counts its own batches, so the vector lacks this buffer of BatchNorm.
            if name.endswith(COUNTER) and name.removesuffix(COUNTER) + "running_mean" in weights:
                weights[name] = torch.tensor(mean.position, device="cpu")
    except ValueError, LookupError, TypeError, AttributeError, RuntimeError:
        raise ConfigError("export: the state of the script is damaged") from None
    remark = f". They are the mean of {num_peers} peers" if num_peers > 1 and "sums" not in mean.optimizer else ""
    write_state_dict(weights, len(places), mean.position, num_peers, remark, path, reporter)


def write_state_dict(
    weights: dict[str, Tensor], num_names: int, steps: int, num_peers: int, remark: str, path: Path, reporter: Reporter
) -> None:
    """Write weights by their names, and report that. `num_names` includes those of frozen weights."""
    if not weights:
        raise ConfigError("export: the script trains no torch.nn.Module")
    with OutputFile("--save", path) as file:
        packed = pack(weights, {"format": "pt", "grapevine": __version__, "steps": str(steps)})
        file.write(packed.numpy().data, replace_model)
    message = f"step {steps}: {len(weights)} tensors"
    if num_frozen := num_names - len(weights):
        message += f", without {num_frozen} frozen ones; load them with strict=False"
    reporter.emit(message + remark, "exported", round=steps, peers=num_peers)
    reporter.model(path, is_complete=not num_frozen)
