"""Save the final model of a run as a safetensors file (docs/guides/own-task.md).

It contains the tensors of `Task.saved_state`, by default the model's `state_dict()`. It is written in pieces, from any device.
"""

import itertools
import math
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from grapevine.checkpoints.packing import DTYPES, FileLayout, copy_bytes, pieces_of
from grapevine.gossip.core.run_length import TICKS
from grapevine.monitoring.report.earlier_models import replace_model
from grapevine.options.config import Config
from grapevine.system.exit_codes import ConfigError
from grapevine.system.output import FileInUse, NoSpace, OutputFile
from grapevine.system.stopping import has_abandoned_threads
from grapevine.system.torch_internals import ORIGINAL_MODULE
from grapevine.system.user_errors import describe_error
from grapevine.system.version import __version__
from grapevine.training.evaluate import Evaluator
from grapevine.training.model.replica import Replica
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.task import TaskError, overrides, share_attribute, uses

OPTION = "--save"
#: With this key in its metadata, a file has the model's `state_dict()` even if the task has its own `saved_state`.
STATE_DICT = "state_dict"
#: How many bytes to reserve in the file for the description of one tensor, and for the metadata.
HEADER_BYTES = 512


class NotSaved(Exception):
    """The model cannot be saved. The message gives the reason."""


@dataclass
class PackedModel:
    """The content of a model file. The other attributes are valid after the last piece.

    Attributes:
        pieces: Its bytes. One thread must read or close them, because they keep the module meanwhile.
        is_state_dict: Whether it has the model's whole `state_dict()`.
        error: Why it does not have what the task wanted to save, or "".
        evaluation_error: Why `evaluate` failed, if `saved_state` depends on it, or "".
    """

    pieces: Generator[memoryview]
    is_state_dict: bool = True
    error: str = ""
    evaluation_error: str = ""


type Pack = Callable[[Tensor, Mapping[str, object]], PackedModel]


class ModelFile:
    """The file for the final model. It is opened at the start of the run, so that the user learns at once if the path is invalid."""

    def __init__(self, file: OutputFile) -> None:
        self.path = file.path
        self._file = file

    def reserve(self, num_bytes: int) -> None:
        """Reserve space on the disk. Raise ConfigError if it is full."""
        try:
            self._file.reserve(num_bytes)
        except NoSpace as full:
            raise ConfigError(f"{full}; free some space, choose another file, or use {OPTION} none") from None

    def check(self, vector: Tensor, facts: Mapping[str, object]) -> None:
        """Raise NotSaved if a model [d] with this metadata contains NaN or infinite values, or was never trained."""
        if facts.get("rounds") == 0:
            raise NotSaved(f"the model is not saved, because no round was finished; {self.path} is unchanged")
        if not has_finite_values(vector):
            raise NotSaved(
                f"the model is not saved, because it contains NaN or infinite values; {self.path} is unchanged"
            )

    def write(self, packed: PackedModel) -> None:
        """Write the file, and keep an earlier model under another name. Raises Fatal."""
        with closing(packed.pieces):
            self._file.write(packed.pieces, replace_model)

    def close(self) -> None:
        """Close the file, so that other runs can write to it. Idempotent."""
        self._file.close()


def has_finite_values(vector: Tensor) -> bool:
    """Return whether a model [d] has no NaN or infinite value, without a temporary of its size."""
    return all(math.isfinite(bound) for piece in pieces_of(vector) for bound in piece.aminmax())


def expected_bytes(replica: Replica) -> int:
    """Estimate the size of the file. Raise ConfigError if the file format does not support a value of the model.

    `saved_state` may need the training's results, and may change the model. So its result is assumed to be the trained tensors.
    """
    if overrides(replica.task, "saved_state"):
        tensors = replica.model.entries.tensors
    else:
        tensors = _checked(replica.module.state_dict(), "state_dict() of the model")
    return sum(tensor.nbytes + HEADER_BYTES for tensor in tensors.values()) + HEADER_BYTES


def pack_model(
    config: Config, replica: Replica, vector: Tensor, facts: Mapping[str, object], *, is_final: bool = True
) -> PackedModel:
    """Return the file for a model [d] with the replica's local state.

    Args:
        is_final: Whether the training has ended. Then only a task's own `saved_state`, which may change the model, needs a copy of it.
    """
    metadata = {"format": "pt", "grapevine": __version__, "task": config.task, "algorithm": config.algorithm}
    metadata |= {"run": config.run, "peers": str(config.peers), "seed": str(config.seed)}
    metadata |= {name: str(value) for name, value in facts.items()}

    def pieces() -> Generator[memoryview]:
        if is_final:
            replica.end_training()
        if overrides(replica.task, "saved_state") and STATE_DICT not in facts:
            if (
                is_final
                and overrides(replica.task, "evaluate")
                and share_attribute(replica.task, "evaluate", "saved_state")
            ):
                try:  # it may keep the best model
                    Evaluator(replica).metrics(vector)
                except Exception as error:
                    packed.evaluation_error = str(error) or repr(error)
            try:
                with replica.lend(vector, on_cpu=True, watches=True):
                    packed.is_state_dict = False
                    yield from _file_of(_saved_state(replica), metadata)
                return
            except ConfigError as failed:
                packed.is_state_dict, packed.error = True, f"{failed}; the file has the model's state_dict() instead"
        # An abandoned pass may still write to the working vector.
        with replica.lend(vector) if has_abandoned_threads() or not is_final else _loaded(replica, vector):
            state = replica.module.state_dict()
            yield from _file_of({name: value for name, value in state.items() if _is_supported(value)}, metadata)

    packed = PackedModel(pieces())
    return packed


@contextmanager
def _loaded(replica: Replica, vector: Tensor) -> Iterator[None]:
    """Like `Replica.lend`, but overwrite the working vector, which the training no longer needs."""
    with replica.model.trial(replica.task):
        replica.model.load(vector)
        yield


def _file_of(state: Mapping[str, Tensor], metadata: Mapping[str, str]) -> Iterator[memoryview]:
    layout = FileLayout(with_own_names(state), metadata)
    yield memoryview(layout.header)
    for piece in itertools.chain.from_iterable(map(pieces_of, layout.tensors.values())):
        copy_bytes(data := torch.empty(piece.nbytes, dtype=torch.uint8, device="cpu"), piece)
        yield data.numpy().data


def with_own_names(state: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """Remove from the names what `torch.compile` adds to them, unless two tensors would then have the same name."""
    own = {".".join(part for part in name.split(".") if part != ORIGINAL_MODULE): each for name, each in state.items()}
    return own if len(own) == len(state) else state


def restore_replica(
    config: Config,
    integers: Mapping[str, Tensor],
    state: Mapping[str, Any],
    fingerprint: str = "",
    optimizer: Mapping[str, Any] | None = None,
) -> Replica:
    """Return a new replica with the state of a snapshot, for `pack_model`. It loads no data. Raises TaskError."""
    replica = Replica.load(config.task, config.seed, options=config.task_options)
    replica.written = tuple(
        name for name in state.get("written", ()) if name in dict(replica.module.named_parameters())
    )
    model, task = replica.model, replica.task
    if fingerprint and model.layout.fingerprint() != fingerprint:
        raise TaskError(f"the model of task {config.task} has changed since this run")
    if not overrides(task, "saved_state"):
        state = {
            "module": state.get("module", {}),
            "tensors": state.get("tensors", []),
            "plain": state.get("plain", ""),
        }
    lacks = state.get("registered", {}).keys() - model.registry.objects.keys() or state.get("attributes")
    # `saved_state` may need what `optimizer()` creates, or the optimizer's own average of the weights.
    if overrides(task, "optimizer") and (lacks or (optimizer and share_attribute(task, "optimizer", "saved_state"))):
        with suppress(ValueError), replica.setting_up():
            made = MasterOptimizer(
                task, model.layout, model.vector.clone(), config.optimizer, config.lr, num_steps=TICKS, model=model
            )
            if optimizer:
                made.load_state_dict(dict(optimizer))
    replica.load_state_dict(state, integers)
    replica.missing = (
        *model.registry.waiting,
        *(name for name in state.get("unsaved", ()) if uses(task, "saved_state", name)),
    )
    return replica


def _saved_state(replica: Replica) -> Mapping[str, Tensor]:
    source = "saved_state() of the task"
    if replica.missing:
        raise ConfigError(
            f"{OPTION}: {source} lacks the trained values of {replica.missing[0]!r}; create that object in model(), and pass it to "
            "grapevine.register_state"
        )
    try:
        state = dict(replica.task.saved_state(replica.module))
    except Exception as error:
        raise ConfigError(f"{OPTION}: {source} failed: {describe_error(error)}") from error
    return _checked(state, source)


def _is_supported(value: object) -> bool:
    return isinstance(value, Tensor) and value.dtype in DTYPES


def _checked(state: Mapping[str, object], source: str) -> Mapping[str, Tensor]:
    """Return the tensors to save. Raise ConfigError if the file format does not support a value."""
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
    in the chosen folder or in the current one. If another run writes a file of this name, the next number is appended. Raise ConfigError if
    the folder can't be written.
    """
    folder = config.save if config.save is not None and config.save.is_dir() else Path()
    if config.save is not None and folder != config.save:
        return None if str(config.save) == "none" else ModelFile(OutputFile(OPTION, config.save))
    name = "grapevine-model" if config.peer is None else f"grapevine-model-peer-{config.peer}"
    for number in itertools.count(1):
        path = folder / (f"{name}.safetensors" if number == 1 else f"{name}-{number}.safetensors")
        try:
            return ModelFile(OutputFile(OPTION, path))
        except FileInUse:
            continue
        except ConfigError as error:
            reason = str(error).removeprefix(f"{OPTION}: ")
            raise ConfigError(f"the final model would be lost: {reason}; use {OPTION} PATH, or {OPTION} none") from None
    raise AssertionError("there is always a next number")
