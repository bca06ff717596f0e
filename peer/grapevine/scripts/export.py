"""`grapevine export` for a script: save its trained weights, from a checkpoint or from a running peer."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor

from grapevine.checkpoints.packing import pack
from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot, unpack_tree
from grapevine.monitoring.terminal.console import Reporter
from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.scripts.runtime.state.weights import weights_in
from grapevine.system.exit_codes import ConfigError
from grapevine.system.output import OutputFile
from grapevine.system.version import __version__


def checkpoints_in(folders: Sequence[Path]) -> list[Path]:
    found = [each for folder in folders for each in (*folder.glob(files.FINAL), *files.files_in(folder))]
    return [each for each in found if not files.is_outdated(each)]


def newest_state(paths: Sequence[Path], reporter: Reporter) -> memoryview:
    """Return the state with the most steps in these checkpoints, mapped from its file. Raises ConfigError."""
    newest = None
    for path in paths:
        try:
            found = files.read_mapped(path)
        except (files.BadCheckpoint, OSError) as error:
            why = f"can't be read: {error.strerror}" if isinstance(error, OSError) else error
            reporter.emit(f"{path} {why}; it is not used", "checkpoint-damaged", path=str(path))
        else:
            newest = found if newest is None or found.header.position > newest.header.position else newest
    if newest is None:
        raise ConfigError(f"export: none of the {len(paths)} checkpoints in {paths[0].parent} can be used")
    return newest.state


def write_weights(packed: memoryview, path: Path, reporter: Reporter) -> None:
    """Write the models in the state of a script to a file. Raises ConfigError and Fatal."""
    try:
        state = unpack_tree(packed, copy=False)
        names, steps = state["names"], int(state["steps"])
        weights = weights_in(state["groups"], names)
    except (BadSnapshot, LookupError, TypeError, AttributeError):
        raise ConfigError("export: the state of the script is damaged") from None
    is_old = state.get("is_final") is False
    remark = ". These are not the final weights, but those of the last checkpoint" if is_old else ""
    _write(weights, len(names), steps, 1, remark, path, reporter)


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
    except (ValueError, LookupError, TypeError, AttributeError, RuntimeError):
        raise ConfigError("export: the state of the script is damaged") from None
    remark = f". They are the mean of {num_peers} peers" if num_peers > 1 and "sums" not in mean.optimizer else ""
    _write(weights, len(places), mean.position, num_peers, remark, path, reporter)


def _write(
    weights: dict[str, Tensor], num_names: int, steps: int, num_peers: int, remark: str, path: Path, reporter: Reporter
) -> None:
    if not weights:
        raise ConfigError("export: the script trains no torch.nn.Module")
    with OutputFile("--save", path) as file:
        file.write(pack(weights, {"format": "pt", "grapevine": __version__, "steps": str(steps)}).numpy().data)
    message = f"step {steps}: {len(weights)} tensors"
    if num_frozen := num_names - len(weights):
        message += f", without {num_frozen} frozen ones; load them with strict=False"
    reporter.emit(message + remark, "exported", round=steps, peers=num_peers)
    reporter.model(path, is_complete=not num_frozen)
