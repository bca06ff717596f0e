"""Derives from the options when a peer splits its batch, runs the split check, and refuses or reports its result."""

import logging
from dataclasses import replace

from torch import nn

from grapevine.channel.gradient_worker import SplitChecked
from grapevine.options.config import Config
from grapevine.options.plan import Choice, TrainingPlan
from grapevine.options.request import MIN_BATCH_NORM
from grapevine.system.exit_codes import ConfigError
from grapevine.system.logs import event
from grapevine.training.chunks.own_batch import OwnBatchPlanner
from grapevine.training.chunks.passes import PassPlanner, Splitting
from grapevine.training.chunks.split_check import QUICK_SECONDS, batch_norm_layers, has_tiny_parts, quick_check
from grapevine.training.chunks.trainer import GradientWorker

log = logging.getLogger("grapevine.peer")


def make_planner(config: Config, *, is_emulated: bool) -> PassPlanner:
    """Return the planner of a peer's passes.

    Args:
        is_emulated: Whether the options set the time of a chunk, or draw it at random.
    """
    extra_samples = 0 if config.method.shares_batches else config.batch_size % config.batch_chunks
    splitting = _splitting(config, is_emulated=is_emulated)
    if config.own_batch_size:
        return OwnBatchPlanner(splitting, config.batch_chunks, config.own_chunks, extra_samples)
    return PassPlanner(splitting, config.batch_chunks, extra_samples)


def _splitting(config: Config, *, is_emulated: bool) -> Splitting:
    if config.chunks or config.method.shares_batches:
        return Splitting.ALWAYS
    if config.closing in ("barrier", "none") or config.waits_for_sites:  # no round uses a partial batch
        return Splitting.NEVER
    if is_emulated or config.in_flight != "carry":  # `redo` and `drain` would discard or await a whole batch
        return Splitting.IF_EQUAL
    return Splitting.IF_EQUAL_AND_SLOW


def check_split(
    config: Config, worker: GradientWorker, seconds: float = QUICK_SECONDS, peer: int = 0
) -> SplitChecked | None:
    """Run the split check, which also shows the worker how to weight its chunks.

    If the options never split a batch, it only looks for a queue, and returns None without one.
    """
    num_parts = max(config.peers, 2) if config.method.shares_batches else config.batch_chunks  # peers may join
    part_samples = config.step_samples // num_parts
    if config.pass_samples < config.batch_size:  # the check computes two parts in one pass
        part_samples = min(part_samples, config.pass_samples // 2)
    elif num_parts < 2 or config.step_samples < 2 or _splitting(config, is_emulated=False) is Splitting.NEVER:
        if config.step_samples < 2 or not (config.peers > 1 or config.is_open):
            return None
        request = quick_check(config.batch_size // 2 or 1, seconds)._replace(peer=peer, only_queue=True)
        result = worker.check_split(request)
        return result if result.queue else None
    return worker.check_split(quick_check(max(part_samples, 1), seconds)._replace(peer=peer))


def is_split_chosen(config: Config) -> bool:
    """Return whether the user or the task has asked for a split, which may then change the gradient."""
    return "algorithm" in config.model_fields_set if config.method.shares_batches else bool(config.chunks)


def min_shard(config: Config, module: nn.Module) -> int:
    """Return the smallest shard of `shared-batch` on common data. If the user has chosen the split, all peers can get a shard."""
    if not batch_norm_layers(module):
        return 1
    largest = config.step_samples // config.peers if is_split_chosen(config) else config.step_samples
    return max(min(MIN_BATCH_NORM, largest), 2)


def refuse_split(config: Config, result: SplitChecked | None) -> None:
    """Raise ConfigError if the peers would train another objective than one machine, and the user has not asked for that."""
    if result is None:
        return
    if result.queue and (config.peers > 1 or config.is_open):
        raise ConfigError(
            f"the model's buffer {result.queue!r} is a queue of samples, which the peers would average; "
            "pass persistent=False to its register_buffer, so that each peer keeps its own"
        )
    if not (result.changes_loss or has_tiny_parts(result, config.pass_samples)):
        return
    shares_batches, is_chosen = config.method.shares_batches, is_split_chosen(config)
    if result.changes_loss and shares_batches and config.peers > 1 and not is_chosen:
        raise ConfigError(
            f"the default algorithm divides each batch among {config.peers} peers, which {result.warning}. "
            "Add --algorithm ring-all-reduce, so that each peer computes whole batches, or --algorithm shared-batch to accept this"
        )
    is_as_on_others = is_chosen and (shares_batches or config.pass_samples >= config.chunk_samples)
    if config.pass_samples < config.batch_size and not is_as_on_others:
        remedy = (
            "Leave the option out" if result.changes_loss else f"Use at least {min(MIN_BATCH_NORM, config.batch_size)}"
        )
        raise ConfigError(
            f"--batch-size {config.pass_samples} splits the run's batch of {config.batch_size}, which {result.warning}. "
            f"{remedy}, or start the run with a --batch-size that fits all hosts"
        )


def warn_about_split(config: Config, result: SplitChecked | None, shard_samples: int = 1) -> None:
    """Log a warning if the options force a split that changes the gradient.

    Args:
        shard_samples: The smallest shard of `shared-batch`.
    """
    if config.method.shares_batches:
        num_parts, split = config.peers, f"shared-batch divides each batch among {config.peers} peers"
        remedy = "With --algorithm ring-all-reduce or dpsgd, each peer computes whole batches"
        if shard_samples > 2 and (num_parts := min(num_parts, config.step_samples // shard_samples)) < config.peers:
            log.warning(
                "BatchNorm needs %d samples in a shard, so a batch of %d keeps only %d of %d peers busy. %s. "
                "--algorithm shared-batch allows smaller shards",
                *(shard_samples, config.step_samples, num_parts, config.peers, remedy),
                extra=event("shards-limited", samples=shard_samples),
            )
            num_parts = 1
    else:
        num_parts, split = config.chunks, f"--chunks {config.chunks} splits each batch"
        remedy = "Use --chunks 0 to compute whole batches"
    if config.pass_samples < config.batch_size:
        num_parts, split = 2, f"--batch-size {config.pass_samples} splits the run's batch"
        remedy = "Leave the option out, if the memory allows it"
    if num_parts > 1 and result is not None and result.warning:
        fields = event("split-changes-gradient", reason=result.cause or result.suspicion)
        log.warning("%s, which %s. %s", split, result.warning, remedy, extra=fields)


def with_chunks(plan: TrainingPlan, config: Config, result: SplitChecked | None) -> TrainingPlan:
    """Return a plan that states whether a straggler contributes chunks, if the split check decides that."""
    if result is None or config.chunks or config.method.shares_batches:
        return plan
    warning = result.warning or f"may change the gradient: {result.doubt or 'the split check has no result'}"
    return replace(plan, chunks=Choice(result.is_equal, "" if result.is_equal else f"a split {warning}"))
