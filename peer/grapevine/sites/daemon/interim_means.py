"""Computes the mean of all replicas for a script that evaluates or saves inside its training loop (scripts/gossip/hooks/pauses.py).

The script's peer publishes the request in its record. The peer with the lowest id then starts the tree all-reduce of daemon/mean_model.py,
on copies of the daemons' models. So the rounds continue, and no other script takes part. Each peer keeps the result for its own script.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from torch import Tensor

from grapevine.daemon.control_links import Change
from grapevine.daemon.mean_model import MeanModel, Summand
from grapevine.daemon.round_runner import RoundRunner
from grapevine.members.loop_progress import LoopProgress
from grapevine.sites.daemon.script_trainer import ScriptTrainer

#: How long a peer waits for its script if that is only a few steps short of the requested one, in seconds.
GRACE_SECONDS: Final = 1.0
#: How long a peer waits until a closed round is in its model.
MIXING_SECONDS: Final = 3.0
#: The time in which the root learns that a request was served or withdrawn.
RECORD_SECONDS: Final = 1.0
POLL_SECONDS: Final = 0.005
#: A script accepts a mean that lacks this fraction of its steps since its previous request.
STALE_FRACTION: Final = 0.1


class Replica:
    """A peer's model, plus the steps of its script that are in no round yet, unless they are an outlier."""

    def __init__(self, trainer: ScriptTrainer, runner: RoundRunner) -> None:
        self._trainer, self._runner = trainer, runner

    @property
    def steps(self) -> int:
        return self._trainer.steps

    @property
    def is_mixing(self) -> bool:
        """Whether the steps of a closed round are still missing from the model."""
        return self._trainer.has_closed(self._runner.master.rounds)

    async def copy(self) -> Tensor:
        def read() -> Tensor:
            with self._runner.master.lock:
                return self._trainer.with_pending(
                    self._runner.master.params, self._runner.interpreter.screening.is_usual
                )

        return await self._runner.off_loop(read)


class _Mean(NamedTuple):
    """A mean [d] that was requested after `steps` steps, and includes `own_steps` steps of this peer's script."""

    vector: Tensor
    steps: int
    own_steps: int


class InterimMeans:
    """One peer's side of the means inside a training loop.

    Args:
        loops: Returns the progress of all scripts that train, including this one.
        publish: Changes fields in this peer's `LoopProgress`.
        slack: Scripts that are at most this many steps apart count as being at the same step.

    Attributes:
        changed: Set this when a record has changed.
    """

    def __init__(
        self,
        peer: int,
        means: MeanModel,
        replica: Replica,
        loops: Callable[[], Mapping[int, LoopProgress]],
        publish: Callable[..., None],
        slack: int,
    ) -> None:
        self.changed, self._arrived = Change(), Change()
        self._peer, self._means, self._replica, self._slack = peer, means, replica, slack
        self._loops, self._publish = loops, publish
        self._now = asyncio.get_running_loop().time
        self._unused: _Mean | None = None
        self._asked_at, self._is_waiting = 0, False

    async def get(self, steps: int, seconds: float, unless: Callable[[], bool] = lambda: False) -> Tensor | None:
        """Return a mean [d] for a script that has taken `steps` steps. Return None after `seconds`, or as soon as `unless` holds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self._usable(steps) is None and not unless():
                    self._is_waiting = True
                    self._publish(wants_mean=steps)
                    self.changed.set()
                    await self._arrived.next(RECORD_SECONDS)
        mean = self._usable(steps)
        self._unused, self._asked_at, self._is_waiting = None, steps, False
        self._publish(wants_mean=0)
        return mean

    def _usable(self, steps: int) -> Tensor | None:
        if (mean := self._unused) is None:
            return None
        tolerance = max(self._slack * (mean.steps == steps), STALE_FRACTION * (steps - self._asked_at))
        return mean.vector if steps - mean.own_steps <= tolerance else None

    async def summand(self, steps: int) -> Summand:
        replica, began = self._replica, self._now()

        def patience() -> float:
            is_near = 0 < steps - replica.steps <= self._slack and not self._is_waiting
            return MIXING_SECONDS if replica.is_mixing else GRACE_SECONDS * is_near

        while self._now() < began + patience():  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        own_steps, vector = replica.steps, await replica.copy()
        return Summand.in_place(vector, partial(self._keep, _Mean(vector, steps, own_steps)))

    def _keep(self, mean: _Mean) -> None:
        # Other scripts may already have used an earlier mean of the same step.
        if self._unused is None or self._unused.steps != mean.steps or self._usable(mean.steps) is None:
            self._unused = mean
        self._arrived.set()

    # the root

    async def run(self) -> None:
        """Serve the requests of all scripts while this peer has the lowest id. Never returns."""
        served, served_at = set[int](), self._now()
        while True:
            if wanted := self._wanted() - (served if self._now() < served_at + RECORD_SECONDS else set()):
                await self._compute(max(wanted))
                served, served_at = wanted, self._now()
            else:
                await self.changed.next(RECORD_SECONDS)

    def _wanted(self) -> set[int]:
        loops = self._loops()
        return {each.wants_mean for each in loops.values()} - {0} if min(loops, default=None) == self._peer else set()

    async def _compute(self, steps: int) -> None:
        """Compute a mean. Cancel it when no script waits any longer, so that it does not occupy a slow link."""
        task = asyncio.create_task(self._means.compute_interim(self._loops().keys() - {self._peer}, steps))
        try:
            is_wanted = True
            while is_wanted and not task.done():
                is_wanted = bool(self._wanted())
                await asyncio.wait([task], timeout=RECORD_SECONDS)
            if task.done():
                task.result()
        finally:
            task.cancel()
