"""Gives the `ModelCheckpoint` callbacks of all sites the same best model."""

import os
from functools import partial
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any, Final

import torch

from grapevine.callbacks.framework_site import BEST_NAME
from grapevine.sites.api.agreement import Agreement, Best
from grapevine.system.own_process import print_warning
from grapevine.system.user_code import signature_of

UNREADABLE: Final = "can't read the best checkpoint {}, so it does not count for the best model of all sites: {}"


class BestCheckpoints:
    """The callbacks that rank their checkpoints.

    Attributes:
        is_saving: Whether the checkpoint that the Trainer writes now must have the weights of the model.
    """

    is_saving = False

    def agree(self, trainer: Any, agreement: Agreement, first_stage: int) -> None:
        """Save the best model of another site as the best checkpoint of this one. The model keeps its weights."""
        callbacks = [each for each in trainer.checkpoint_callbacks if getattr(each, "monitor", None)]
        for stage, each in enumerate((each for each in callbacks if getattr(each, "save_top_k", 0)), first_stage):
            with agreement.keeping_weights():
                find = partial(_own_best, trainer, each)
                agreed = agreement.choose(stage, each.monitor, find, maximizes=each.mode == "max")
                if agreed.is_foreign:
                    self._save(trainer, each, agreed.score)

    def _save(self, trainer: Any, callback: Any, score: float | None) -> None:
        paths = (callback.format_checkpoint_name({}, BEST_NAME, version or None) for version in count())
        callback.best_model_path = next(each for each in paths if not callback.file_exists(each, trainer))
        callback.best_model_score = None if score is None else torch.tensor(score, device="cpu")
        self.is_saving = True
        try:
            trainer.save_checkpoint(callback.best_model_path, callback.save_weights_only)
        finally:
            self.is_saving = False


def _own_best(trainer: Any, callback: Any) -> Best | None:
    if not (path := callback.best_model_path) or callback.best_model_score is None:
        return None
    try:
        checkpoint = _read(trainer, path)
    except (OSError, RuntimeError) as error:
        print_warning(UNREADABLE.format(path, error))
        return None
    return Best(float(callback.best_model_score), checkpoint.get("global_step", 0), checkpoint["state_dict"])


def _read(trainer: Any, path: str) -> Any:
    """Return a checkpoint that this site has written, with whole tensors."""
    if os.path.isdir(path):
        fabric = (
            "lightning.fabric" if type(trainer.strategy).__module__.startswith("lightning.") else "lightning_fabric"
        )
        return import_module(f"{fabric}.utilities.load")._load_distributed_checkpoint(Path(path))
    files = trainer.strategy.checkpoint_io
    if type(files).__name__ == "AsyncCheckpointIO":
        files.teardown()  # waits for the last file
    # It can have the user's classes as hyperparameters.
    options = {"weights_only": False} if "weights_only" in signature_of(files.load_checkpoint).parameters else {}
    return files.load_checkpoint(path, **options)
