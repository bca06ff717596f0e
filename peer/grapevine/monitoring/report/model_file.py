"""Save the final model of a run as a safetensors file (docs/guides/own-task.md).

It contains the tensors of `Task.saved_state`, by default the model's `state_dict()`.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from grapevine.checkpoints.packing import DTYPES, pack
from grapevine.options.config import Config
from grapevine.system.exit_codes import ConfigError
from grapevine.system.logs import event
from grapevine.system.output import FileInUse, NoSpace, OutputFile
from grapevine.system.version import __version__
from grapevine.training.flat import FlatModel
from grapevine.training.task import Task, build_model, overrides

log = logging.getLogger("grapevine.run")

OPTION = "--save"
#: How many bytes to reserve in the file for the description of one tensor, and for the metadata.
HEADER_BYTES = 512


class NotSaved(Exception):
    """The model cannot be saved. The message gives the reason."""


class ModelFile:
    """The file for the final model. It is opened at the start of the run, so that the user learns at once if the path is invalid."""

    def __init__(self, file: OutputFile, config: Config, *, is_chosen: bool = True) -> None:
        self.path = file.path
        self._file = file
        self._config = config
        self._is_chosen = is_chosen

    def prepare(self, task: Task) -> None:
        """Reserve the space on the disk. Raise ConfigError if the file format does not support a value of the model, or if the disk is
        full. If the user did not choose the path, a full disk is only a warning, and `save` tries again."""
        tensors = _state(task, build_model(task, self._config.seed))
        try:
            self._file.reserve(sum(tensor.nbytes + HEADER_BYTES for tensor in tensors.values()) + HEADER_BYTES)
        except NoSpace as full:
            if self._is_chosen:
                raise ConfigError(f"{full}; free some space, choose another file, or use {OPTION} none") from None
            log.warning("the final model may be lost: %s", full, extra=event("no-space", path=str(self.path)))

    def save(self, task: Task, vector: Tensor, integers: Mapping[str, Any], facts: Mapping[str, object]) -> None:
        """Write the model to the file.

        Args:
            vector: The flattened parameters and float buffers [d].
            integers: Integer buffers by name. Missing ones keep their initial values.
            facts: Metadata for the file.

        Raises:
            NotSaved: The model contains NaN or infinite values, or was never trained.
            Fatal: The file cannot be written.
        """
        if facts.get("rounds") == 0:
            raise NotSaved(f"the model is not saved, because no round was finished; {self.path} is unchanged")
        if not torch.isfinite(vector).all():
            raise NotSaved(
                f"the model is not saved, because it contains NaN or infinite values; {self.path} is unchanged"
            )
        model = FlatModel(build_model(task, self._config.seed))
        model.load(vector)
        state = model.module.state_dict()
        for name, value in integers.items():
            state[name].copy_(torch.as_tensor(value))
        tensors = _state(task, model.module)
        config = self._config
        metadata = {"format": "pt", "grapevine": __version__, "task": config.task, "algorithm": config.algorithm}
        metadata |= {"run": config.run, "peers": str(config.peers), "seed": str(config.seed)}
        metadata |= {name: str(value) for name, value in facts.items()}
        self._file.write(pack(tensors, metadata).numpy().data)

    def close(self) -> None:
        """Close the file, so that other runs can write to it. Idempotent."""
        self._file.close()


def saves_state_dict(task: Task) -> bool:
    """Return whether the task saves the model's whole `state_dict()`."""
    return not overrides(task, "saved_state")


def _state(task: Task, module: nn.Module) -> Mapping[str, Tensor]:
    """Return the tensors to save. Raise ConfigError if the task fails, or if the file format does not support a value."""
    source = "state_dict() of the model" if saves_state_dict(task) else "saved_state() of the task"
    try:
        state: dict[str, object] = dict(task.saved_state(module))
    except Exception as error:
        raise ConfigError(f"{OPTION}: {source} failed: {type(error).__name__}: {error}") from error
    if not state:
        raise ConfigError(f"{OPTION}: {source} is empty; return the tensors to save, or use {OPTION} none")
    tensors = {name: value for name, value in state.items() if isinstance(value, Tensor)}
    wrong = dict.fromkeys(state.keys() - tensors.keys(), "not a tensor")
    wrong |= {name: str(value.dtype) for name, value in tensors.items() if value.dtype not in DTYPES}
    if wrong:
        name = min(wrong)
        raise ConfigError(
            f"{OPTION}: the file format does not support {name!r} in {source} ({wrong[name]}); use {OPTION} none"
        )
    return tensors


def open_model_file(config: Config) -> ModelFile | None:
    """Open the file for the final model. Return None with `--save none`.

    If the user chose a file, raise ConfigError if it can't be written or if another run writes it. Otherwise the file gets a default name
    in the chosen folder or in the current one. If another run writes a file of this name, the next number is appended. Raise NotSaved if
    the folder can't be written.
    """
    folder = config.save if config.save is not None and config.save.is_dir() else Path()
    if config.save is not None and folder != config.save:
        return None if str(config.save) == "none" else ModelFile(OutputFile(OPTION, config.save), config)
    name = "grapevine-model" if config.peer is None else f"grapevine-model-peer-{config.peer}"
    for number in itertools.count(1):
        path = folder / (f"{name}.safetensors" if number == 1 else f"{name}-{number}.safetensors")
        try:
            return ModelFile(OutputFile(OPTION, path), config, is_chosen=False)
        except FileInUse:
            continue
        except ConfigError as error:
            reason = str(error).removeprefix(f"{OPTION}: ")
            raise NotSaved(f"the final model will not be saved: {reason}; choose a path with {OPTION}") from None
    raise AssertionError("there is always a next number")
