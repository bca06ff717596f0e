"""Warns if a task trains on the CPU only because the user has not selected the host's accelerator."""

from __future__ import annotations

import logging

from grapevine.options.config import Config
from grapevine.system.logs import event
from grapevine.system.torch_internals import custom_backend_name
from grapevine.training.devices import num_devices

log = logging.getLogger("grapevine.peer")


def warn_about_unused_device(config: Config, peer: int) -> None:
    """Log a warning if `--device` is not set, and torch finds an accelerator. The peers of `up` print only one."""
    if "device" in config.model_fields_set or (peer and not config.addresses):
        return
    if kind := next(filter(num_devices, ("cuda", "xpu", "mps", custom_backend_name())), None):
        message = "the task trains on the CPU, although torch finds a %s device; use --device %s, or --device cpu to hide this warning"
        log.warning(message, kind.upper(), kind, extra=event("device-unused", device=kind))
