"""The checks that `grapevine up` makes before it starts any process."""

from __future__ import annotations

import logging
from functools import cache
from typing import Final

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from grapevine.assembly import (
    BAD_INPUT,
    make_optimizer,
    make_real_scenario,
    make_schedule,
    make_shares,
    make_stragglers,
    make_wire,
)
from grapevine.cluster.addresses import check_page_ports
from grapevine.cluster.process import check_open_files
from grapevine.config import Config
from grapevine.daemon.checkpointing import check_checkpoints
from grapevine.daemon.tracing import check_tracing
from grapevine.exit_codes import ExitCode, Fatal
from grapevine.training.flat import FlatModel
from grapevine.training.task import Task, build_model, check_task, load_task

log = logging.getLogger("grapevine.run")

#: With fewer samples at a time, the statistics of BatchNorm are so inexact that the model gets much worse.
MIN_NORMED_SAMPLES: Final = 8


def check(config: Config) -> tuple[Task, int]:
    """Check all options and load the data sets. Return the task, which keeps them, and the number of elements of the model's vector. Raise
    Fatal if an option is invalid."""
    try:
        check_page_ports(config.metrics_port, config.peers)
        check_tracing(config)
        schedule = make_schedule(config)
        check_open_files(max(len(schedule.links(0, peer)) for peer in range(config.peers)), config.peers)
        make_wire(config)
        make_stragglers(config, make_real_scenario(config))
        task = load_task(config.task, check=False)
        # Loading a data set may take minutes, so the launcher does this only once.
        for name in ("train_data", "test_data"):
            setattr(task, name, cache(getattr(task, name)))
        make_shares(config, task, check_task(task))
        module = build_model(task, config.seed)
        _check_batch_norm(config, module)
        model = FlatModel(module)
        make_optimizer(config, task, model, model.vector)
        check_checkpoints(config, model.layout.fingerprint())
        return task, model.vector.numel()
    except BAD_INPUT as error:
        raise Fatal(ExitCode.CONFIG, str(error)) from None


def _check_batch_norm(config: Config, module: nn.Module) -> None:
    """Log a warning if the parts in which a peer computes its batch are too small for BatchNorm."""
    samples = config.batch_size // config.chunks
    is_divided = config.chunks > 1 and not config.method.shares_batches
    if is_divided and samples < MIN_NORMED_SAMPLES and any(isinstance(layer, _BatchNorm) for layer in module.modules()):
        log.warning(
            "BatchNorm gets only %d samples at a time, which makes the model worse; add --chunks 1 to compute whole batches",
            samples,
        )
