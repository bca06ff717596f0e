"""Chooses the device of a task's peer. `--device auto` tries the host's accelerator, and falls back to the CPU."""

import gc
import logging
from collections.abc import Callable
from contextlib import suppress

import torch

from grapevine.options.config import AUTO, Config
from grapevine.system.logs import event
from grapevine.system.user_errors import describe_error
from grapevine.tasks.placement import device_on_host
from grapevine.training.devices import CPU, accelerator_type, is_accelerator
from grapevine.training.task import TaskError

log = logging.getLogger("grapevine.peer")


def with_default_device(config: Config) -> Config:
    """Return the options of `peer` or `join`, whose default device is `auto`. A separate process for gradients needs the CPU."""
    is_decided = "device" in config.model_fields_set or config.trainer == "process"
    return config if is_decided else config.model_copy(update={"device": AUTO})


def on_first_usable[T](config: Config, peer: int, build: Callable[[torch.device], T]) -> T:
    """Return the result of `build` for the device of `--device`. With `auto`, return that for the CPU if the accelerator fails."""
    device = device_on_host(config, peer)
    if config.device != AUTO or not is_accelerator(device):
        return build(device)
    try:
        return build(device)
    except (TaskError, RuntimeError) as error:  # torch raises the latter for a broken driver, and without memory
        reason = _reason(error)
    gc.collect()  # this follows the handler, whose traceback keeps the model alive
    with suppress(AttributeError, RuntimeError):
        torch.get_device_module(device).empty_cache()
    try:
        built = build(CPU)
    except TaskError as error:
        if _reason(error) == reason:
            raise
        raise TaskError(f"on {device}, {reason}; on the CPU, {error}") from error
    message = "peer %d trains on the CPU, because it can't use %s: %s. To skip this attempt, use --device cpu"
    log.warning(message, peer, device, reason, extra=event("device-unusable", device=str(device), reason=reason))
    return built


def _reason(error: Exception) -> str:
    return (str(error) if isinstance(error, TaskError) else describe_error(error)).removesuffix(".")


def warn_about_unused_device(config: Config, peer: int) -> None:
    """Log a warning if `--device` is not set, and torch finds an accelerator. The peers of `up` print only one."""
    if "device" in config.model_fields_set or (peer and not config.addresses):
        return
    if kind := accelerator_type():
        message = "the task trains on the CPU, although torch finds a %s device; use --device %s, or --device cpu to hide this warning"
        log.warning(message, kind.upper(), kind, extra=event("device-unused", device=kind))
