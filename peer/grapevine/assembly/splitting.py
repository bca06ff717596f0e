"""Derives from the options when a peer splits its batch, and warns if they force a split that changes the gradient."""

from __future__ import annotations

import logging

from grapevine.options.config import Config
from grapevine.system.logs import event
from grapevine.training.chunks.passes import PassPlanner, Splitting
from grapevine.training.chunks.split_check import QUICK_SECONDS, quick_check
from grapevine.training.chunks.trainer import GradientWorker

log = logging.getLogger("grapevine.peer")


def make_planner(config: Config, *, is_emulated: bool) -> PassPlanner:
    """Return the planner of a peer's passes.

    Args:
        is_emulated: Whether the options set the time of a chunk, or draw it at random.
    """
    if config.chunks or config.method.shares_batches:
        splitting = Splitting.ALWAYS
    elif config.closing in ("barrier", "none"):  # no round uses a partial batch
        splitting = Splitting.NEVER
    elif is_emulated or config.in_flight != "carry":  # `redo` and `drain` would discard or await a whole batch
        splitting = Splitting.IF_EQUAL
    else:
        splitting = Splitting.IF_EQUAL_AND_SLOW
    return PassPlanner(splitting, config.batch_chunks)


def warn_about_split(config: Config, worker: GradientWorker, seconds: float = QUICK_SECONDS) -> bool:
    """Log a warning if the options force a split that changes the gradient. Return whether they force one that is shown to be harmless."""
    if config.method.shares_batches:
        num_parts, split = config.peers, f"shared-batch divides each batch among {config.peers} peers"
        remedy = "With --algorithm ring-all-reduce or dpsgd, each peer computes whole batches"
    else:
        num_parts, split = config.chunks, f"--chunks {config.chunks} splits each batch"
        remedy = "Use --chunks 0 to compute whole batches"
    if num_parts < 2 or config.step_samples < 2:
        return False
    result = worker.check_split(quick_check(max(config.step_samples // num_parts, 1), seconds))
    if result.warning:
        fields = event("split-changes-gradient", reason=result.cause or result.suspicion)
        log.warning("%s, which %s. %s", split, result.warning, remedy, extra=fields)
    return result.is_equal
