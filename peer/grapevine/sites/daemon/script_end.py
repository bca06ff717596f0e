"""Gives all scripts the same model at the end of each training loop (daemon/final_model.py)."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Final

from torch import Tensor

from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.final_model import FinalModel
from grapevine.daemon.mean_model import Interim
from grapevine.daemon.round_runner import RoundRunner
from grapevine.daemon.watches.partition_watch import PartitionWatch
from grapevine.gossip.ending import RETURN_SECONDS, Ending, trains_on
from grapevine.members.absence import Absence
from grapevine.members.loop_progress import LEAD, LoopProgress
from grapevine.members.records import Member, State
from grapevine.options.config import Config
from grapevine.sites.channel.gossip import MeanReport

#: The pause between two checks of the records.
CHECK_SECONDS: Final = 0.05
#: How long a peer waits to complete the others' last round, in seconds, in addition to the duration of a typical round.
ROUND_SECONDS: Final = 2.0
#: How long a finished script waits for another script's next step. The other one may be running an evaluation.
STUCK_SECONDS: Final = 3600.0
#: In place of a round, this requests the mean of the models that the peers have kept since the last loop ended.
KEPT: Final = (1 << 31) - 1


def other_loops(control: ControlLinks) -> dict[int, LoopProgress]:
    """Return the progress of all other scripts that train, and that this peer can reach."""
    coordination = control.coordination
    held = (coordination.members.held[slot].member for slot in coordination.connected())
    return {member.slot: member.loop for member in held if member.state in (State.READY, State.TRAINING)}


def all_loops(control: ControlLinks) -> dict[int, LoopProgress]:
    """Return `other_loops`, and this peer's progress if the others count it."""
    own = control.coordination.members.own
    return other_loops(control) | ({own.slot: own.loop} if own.state in (State.READY, State.TRAINING) else {})


class ScriptEnd(FinalModel):
    """Averages the models of all scripts at the end of each training loop.

    Args:
        has_one_model: Whether all peers have the same model after a round.
        publish: Changes fields in this peer's `LoopProgress`.

    Attributes:
        of_script: With gradient all-reduce: the vector to which the script writes its model at the end of a loop.
    """

    def __init__(
        self,
        config: Config,
        control: ControlLinks,
        runner: RoundRunner,
        partitions: PartitionWatch,
        publish: Callable[..., None],
        *,
        has_one_model: bool,
        interim: Interim,
    ) -> None:
        self._publish, self._most_steps = publish, 0
        self._gives_up_at: dict[int, float] = {}
        self._kept: Tensor | None = None
        self._num_outrun = 0
        self._has_own_data = config.partition == "own"
        ending = Ending(
            max(config.round_timeout, STUCK_SECONDS),
            waits_for_all=self._has_own_data or config.closing == "barrier",
            return_seconds=RETURN_SECONDS if self._has_own_data else 0.0,
            stops_in_step=self._has_own_data,
        )
        self.averaged = MeanReport()
        self.of_script: Tensor | None = None
        self.final_absences: Callable[[], tuple[Absence, ...]] = tuple
        size = len(runner.master.params)
        super().__init__(
            control,
            runner,
            partitions,
            ending,
            size,
            config.round_timeout,
            has_one_model=has_one_model,
            interim=interim,
        )

    async def run(self) -> None:
        """Compute or fetch the mean model whenever a training loop ends. Never returns."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            others = other_loops(self._control)
            self._most_steps = max(each.steps for each in (self._own, *others.values()))
            await self._advance(self._own.mean + 1, others)
            await self._keep_model()

    async def _keep_model(self) -> None:
        """Copy the model when a loop has ended that others outrun. A transfer may be reading the former copy."""
        num_outrun, own = self._ending.num_outrun, self._members.own
        if num_outrun != self._num_outrun and not (self._kept is not None and self._is_transferring):
            self._kept, self._num_outrun = None, num_outrun
            if (
                num_outrun
                and own.state is State.TRAINING
                and not (self.has_one_model or own.is_quarantined or own.is_behind)
            ):
                _, self._kept = await self._runner.snapshot()

    def _trusted(self, peer: int, loop: LoopProgress) -> LoopProgress:
        return loop._replace(is_skipping=True) if self._members.held[peer].member.is_quarantined else loop

    def _mixing_seconds(self) -> float:
        """On a slow link, the last steps of a loop that leaves need longer than a round."""
        seconds = self._runner.interpreter.state.seconds_per_model * self._ending.is_open
        return max(super()._mixing_seconds(), min(seconds, self._timeout))

    def _leader(self, number: int, others: Mapping[int, LoopProgress]) -> int:
        """Return the peer that supplies the final model of training loop `number`: by default, the one with the lowest id.

        With gradient all-reduce, it is the finished script with the newest model, not counting the last few steps that lack a site's data.
        The steps of a site with --keep-training always count.
        """
        loops = {**others, self._control.peer: self._own}
        ended = {j: each.steps for j, each in loops.items() if each.num_ended >= number and not each.is_skipping}
        suspects = self._excluded() if self.has_one_model else set()  # the leader's model is then copied
        if self.of_script is None or not ended:
            return min(loops.keys() - suspects or loops)
        least = max(ended.values()) - (LEAD + 1) * self._has_own_data  # the end of a site releases a waiting step
        least = max(least, *(steps * loops[j].keeps_training for j, steps in ended.items()))
        return min((steps, j in suspects, loops[j].stride, j) for j, steps in ended.items() if steps >= least)[-1]

    def _holders(self, number: int, others: Mapping[int, LoopProgress]) -> Collection[int]:
        # A site that finished while it was disconnected must not end the training of the others.
        needs_open = self._has_own_data and self._own.num_ended < number and not self._own.is_skipping
        newest = max(each.mean for each in others.values())
        return [j for j, each in others.items() if each.mean == newest and (each.is_open or not needs_open)]

    async def _average(self, others: Collection[int], round: int) -> Tensor:
        await self._reach(round)
        await self._keep_model()
        return await super()._average(others, KEPT if self._ending.num_outrun else round)

    async def _read(self, place: slice, round: int) -> Tensor:
        if round != KEPT:
            await self._reach(round)
        elif self._kept is not None:
            return self._kept[place].clone()
        return await super()._read(place, round)

    async def _copy(self, round: int) -> Tensor:
        await self._reach(round)
        if self.of_script is not None:
            return await self._runner.off_loop(self.of_script.clone)
        return (await self._runner.snapshot())[1]

    def _adopt(self, number: int, mean: Tensor, checksum: int, source: Member | None) -> None:
        if source is not None:
            is_open, began = source.loop.is_open, source.loop.began
        else:
            is_open, began = self._ending.is_open, self._ending.last_step if self._ending.is_open else self._most_steps
        loops = [self._own, *other_loops(self._control).values()]
        steps, is_premature = [each.steps for each in loops], all(each.is_skipping for each in loops)
        split = self._partitions.split()
        num_lost, self.means.num_left_out = max(self._ending.num_lost, self.means.num_left_out), 0
        own = self._own._replace(mean=number, began=began, is_open=is_open)
        report = MeanReport(
            num_lost, max(steps), is_premature, began, self.final_absences(), split.message if split else ""
        )
        has_longer = any(trains_on(each, own) for each in loops[1:])
        self.means.mean, self.averaged = mean, report._replace(is_open=is_open, has_longer=has_longer)
        self._gives_up_at.clear()
        self._kept, self._num_outrun, self._ending.num_outrun = None, 0, 0
        self._publish(mean=number, checksum=checksum, began=began, is_open=is_open)

    async def _reach(self, round: int) -> None:
        """Wait until this peer has finished this many rounds. All calls for the same round have one deadline.

        The next round never closes, but it still mixes its slices. The mean must include them at both ends of an edge.
        """
        seconds = ROUND_SECONDS + self._runner.totals.typical_round_seconds
        self._gives_up_at = {round: self._gives_up_at.get(round, self._events.time() + seconds)}
        until, interpreter = self._gives_up_at[round], self._runner.interpreter
        while (self._control.round < round or interpreter.is_mixing_pending) and self._events.time() < until:  # noqa: ASYNC110
            await asyncio.sleep(CHECK_SECONDS)

    async def wait_until_needless(self) -> None:
        """Wait until all other peers have this peer's latest mean model. Give up after `--round-timeout` without a transfer."""
        until = self._events.time() + self._timeout
        while self._events.time() < until:
            if all(each.mean >= self._own.mean for each in other_loops(self._control).values()):
                return
            if self._is_transferring:
                until = self._events.time() + self._timeout
            await asyncio.sleep(CHECK_SECONDS)
