"""Follows the training loss of the run's model, for `--target-loss` and for the curve of `grapevine up`."""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from torch import Tensor

from grapevine.balancing.evaluation_pace import REQUESTED_SHARE, SHARE, pause_after
from grapevine.members.outcome import Outcome
from grapevine.members.records import Member
from grapevine.system.event_loop import IsCancelled
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.user_errors import describe_error
from grapevine.tasks.peer import TaskPeer
from grapevine.tasks.results import loss_of
from grapevine.tasks.validation.evaluation import EvaluationThread
from grapevine.training.evaluate import Cancelled

#: How often a peer checks whether its run has got a target, because the vote changes when hosts restart.
VOTE_SECONDS: Final = 1.0
#: An evaluation of at most this many seconds runs when the training begins. A longer one waits until it fits its share of the time.
FIRST_SECONDS: Final = 1.0


class Keeper(Protocol):
    """Stores recent models of the run."""

    def due(self, peer: TaskPeer) -> float:
        """Return the training time from which it wants the next model."""

    def write(self, peer: TaskPeer, model: Tensor, outcome: Outcome, cancelled: IsCancelled) -> None:
        """Store a model [d], if that is due. This blocks."""


async def watch_loss(
    peer: TaskPeer, on_loss: Callable[[Outcome, float], None] | None = None, keeper: Keeper | None = None
) -> None:
    """Evaluate the run's model whenever this peer is its evaluator, and end the run at the target. Cancel it to stop. Raises Fatal.

    Args:
        on_loss: Gets the description and the loss of each model. All first peers of a run give it, or none.
        keeper: Gets each model before its evaluation, and further ones between slow evaluations. So there is one copy at a time.
    """
    config, thread, has_started = peer.config, EvaluationThread(), asyncio.Event()
    keep_every = config.eval_every

    def is_able(member: Member) -> bool:
        if on_loss is not None:
            return member.slot < config.peers and not peer.monitor.rests(member.slot)
        return member.slot == peer.peer or not config.method.shares_batches

    def share() -> float:
        return REQUESTED_SHARE if peer.limits.agreed.target_loss else SHARE

    def is_too_early() -> bool:
        return evaluator.loss_seconds > max(FIRST_SECONDS, share() * peer.seconds())

    async def keep(model: Tensor, outcome: Outcome) -> float:
        nonlocal keep_every
        if keeper is not None:
            await thread.run(partial(keeper.write, peer, model, outcome))
            keep_every = max(config.eval_every, (peer.seconds() - outcome.seconds) / SHARE)  # a mean needs the links
        return math.inf  # without an evaluation, the model can't reach a target

    async def evaluate(model: Tensor, outcome: Outcome) -> float:
        await keep(model, outcome)
        loss = await thread.run(lambda cancelled: loss_of(evaluator, model, lambda: cancelled() or is_too_early()))
        if on_loss is not None:
            on_loss(outcome, loss)
        return loss

    async def pause(seconds: float) -> None:
        until = time.monotonic() + seconds
        while keeper and (wait := max(keeper.due(peer) - peer.seconds(), keep_every)) < until - time.monotonic():
            await asyncio.sleep(wait)
            if peer.runner.master.rounds and not peer.stop_reason and peer.end.is_evaluator(is_able):
                with suppress(Cancelled):
                    await peer.end.check_target(keep, peer.seconds())
        await asyncio.sleep(max(until - time.monotonic(), 0.0))

    peer.on_start.append(has_started.set)
    elapsed = 0.0
    try:
        if not peer.seconds():
            await has_started.wait()
        while on_loss is None and not peer.limits.agreed.target_loss:  # noqa: ASYNC110
            await asyncio.sleep(VOTE_SECONDS)
        peer.health.watch("evaluation", thread.current_work)
        evaluator = peer.make_evaluator()
        while not peer.stop_reason:
            began = time.monotonic()
            if (peer.limits.agreed.target_loss or on_loss is not None) and peer.end.is_evaluator(is_able):
                with suppress(Cancelled):
                    await peer.end.check_target(evaluate, peer.seconds())
            before, elapsed = elapsed, time.monotonic() - began
            usual = min(before, elapsed)  # one wait for a lost peer must not cause a long pause
            await pause(pause_after(usual, max(usual, evaluator.loss_seconds), config.eval_every, share()))
    except Fatal:
        raise
    except Exception as error:
        message = f"peer {peer.peer}: its model could not be evaluated: {describe_error(error)}"
        raise Fatal(ExitCode.TASK, message) from error
    finally:
        await thread.stop()
