"""Connects a script (grapevine/sites/core) with the rounds of its peer.

The script sends `StepsReport`, and waits for `MixedModel`. The reply is immediate, unless the script finished all steps of the round or
left its training loop. `ReportRequest` asks it to report after its current step. A loop of `grapevine.Gossip` can train on meanwhile.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from torch import Tensor

from grapevine.balancing.shards import ShardAssignment, ShardRange
from grapevine.checkpoints.state_files import move_to_file
from grapevine.daemon.control_links import Change
from grapevine.daemon.peer import Peer
from grapevine.daemon.watches.link_watch import longest_round_trip
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.members.digest import publish_every
from grapevine.members.loop_progress import ENDLESS, LEAD, LoopProgress, Reason, batch_sizes
from grapevine.members.site_lengths import Lengths, SitePlan
from grapevine.sites.channel.connection import Message
from grapevine.sites.channel.gossip import (
    OLD_RUN,
    MeanReply,
    MeanRequest,
    MixedModel,
    Pacemaker,
    ReportRequest,
    SiteStanding,
    StepReached,
    StepsReport,
    Total,
)
from grapevine.sites.channel.messages import Finish, SaveState
from grapevine.sites.daemon.background_loop import BackgroundLoop
from grapevine.sites.daemon.interim_means import InterimMeans, Replica
from grapevine.sites.daemon.run_total import settle
from grapevine.sites.daemon.script_connection import ScriptConnection
from grapevine.sites.daemon.script_end import STUCK_SECONDS, ScriptEnd, all_loops, other_loops
from grapevine.sites.daemon.script_trainer import ScriptTrainer
from grapevine.sites.protocol.chunk_pace import Pacemakers
from grapevine.sites.protocol.lockstep import Lockstep, displacement_weight, last_step
from grapevine.sites.protocol.pacing import Pacing
from grapevine.sites.protocol.rates import Rates
from grapevine.sites.protocol.site_standing import (
    batch_weight,
    has_same_batches,
    highest_step,
    schedule_weight,
    scheduled_ahead,
)
from grapevine.system.event_loop import first_of

log = logging.getLogger("grapevine.peer")

#: The peer updates its `LoopProgress` this many times between two periodic records.
UPDATES: Final = 5
#: How long a snapshot waits for progress with the script's state if the script is computing, and if it is waiting for the daemon or
#: already writing. After that, the previously saved state is used.
STATE_SECONDS, WAITING_STATE_SECONDS = 1.0, 60.0
#: In asynchronous algorithms, a peer with an idle script ends each round after this many seconds, to keep its model up to date.
IDLE_SECONDS: Final = 0.1
#: A site's assumed step time until it is measured, and the slack per round for a busy CPU.
FIRST_STEP_SECONDS, JITTER_SECONDS = 1.0, 0.05
#: The maximum weight of a site's update in neighbour averaging. The site applies the weighted update to its own model, so the weight acts
#: like a larger learning rate.
MAX_OWN_WEIGHT: Final = 2.0


class ScriptLink:
    """Serves a script's requests during the gossip rounds.

    Args:
        is_stopped: Returns whether the user has stopped the script.

    Attributes:
        last: The script's latest report.
        share: The script's shard of each batch.
        has_ended: Whether the script has left its training loop, and has not begun another one.
        is_state_needed: Whether a snapshot waits for the script's state even if its step takes long.
    """

    def __init__(
        self, script: ScriptConnection, peer: Peer, trainer: ScriptTrainer, is_stopped: Callable[[], bool]
    ) -> None:
        config, algorithm = peer.config, peer.parts.algorithm
        self.last, self.share = StepsReport(), ShardAssignment()
        self._script, self._peer, self._trainer, self._is_stopped = script, peer, trainer, is_stopped
        self._is_site = config.partition == "own"
        self._pacing, self._pacemakers = Pacing(peer.peer, config.local_steps), Pacemakers()
        self._lockstep, self._rates = Lockstep(max(config.round_timeout, STUCK_SECONDS)), Rates(peer.peer)
        self._common_rates: tuple[float, ...] = ()  # those that replace the script's own
        self._changed, self._saved = Change(), asyncio.Event()
        self._saved.set()  # no request is open
        self.is_state_needed = False
        self._num_left = 0  # how many training loops the script has left, or has passed
        self._reason = Reason.NONE  # why it has left the last one
        self._taken = 0  # the number of the mean that it got then
        self.has_ended = self._is_notified = self._is_waiting = self._is_held = False
        has_one_model = isinstance(algorithm, RingAlgorithm)
        self.end = ScriptEnd(
            config,
            peer.control,
            peer.runner,
            peer.partitions,
            self._publish,
            has_one_model=has_one_model,
            interim=lambda steps: self.interim.summand(steps),
        )
        replica, loops = Replica(trainer, peer.runner), partial(all_loops, peer.control)
        slack = (LEAD + 1) * config.local_steps
        self.interim: InterimMeans = InterimMeans(peer.peer, self.end.means, replica, loops, self._publish, slack)
        trainer.is_idle = self._is_idle
        trainer.on_change = partial(asyncio.get_running_loop().call_soon_threadsafe, self._on_round)
        script.on_saved, script.on_step = self._on_saved, self._on_step
        self._background = BackgroundLoop(script.send)

    @property
    def progress(self) -> LoopProgress:
        return self._peer.control.coordination.members.own.loop

    @property
    def is_skipping(self) -> bool:
        """Whether the script is fast-forwarding: it has not reached the step at which this peer joined, or the others ended its loop."""
        return self.last.steps < self._trainer.steps or self._is_over

    @property
    def round_seconds(self) -> float:
        """This site's expected compute time per round; 0 if all peers have the same data."""
        num_steps = self._peer.config.local_steps
        return self._is_site * (num_steps * (self._pacing.step_seconds or FIRST_STEP_SECONDS) + JITTER_SECONDS)

    @property
    def _is_over(self) -> bool:
        """Whether the others have ended the script's loop. The mean of shorter loops never replaces a newer state that it has copied."""
        return self.progress.mean > self._num_left and not self._goes_beyond_mean(self._trainer.steps)

    async def catch_up(self) -> None:
        """Copy the state of another peer if this one has fallen too far behind. Call this between two rounds."""
        await self._peer.snapshots.copy_if_behind()

    async def serve(self) -> bool:
        """Reply to the script until it ends. Return whether it has ended normally."""
        while isinstance(report := await self._request(), StepsReport | Lengths | MeanRequest | Total):
            if isinstance(report, Total):
                self._script.send(await settle(self._peer.control, report))
                self._repeat_requests()
                continue
            if isinstance(report, MeanRequest):
                await self._show_mean(*report)
                continue
            self._trainer.is_computing = self._is_notified = False
            self._is_waiting = not (isinstance(report, StepsReport) and report.trains_on)
            self.has_ended, self._reason = False, self._reason if self._reason is Reason.PASSED else Reason.NONE
            self._script.send(await (self._reply(report) if isinstance(report, StepsReport) else self._plan(report)))
            self._trainer.is_computing, self._is_waiting = not self.has_ended, False
        self._is_waiting = True
        return isinstance(report, Finish)

    async def _request(self) -> Message | None:
        return await self._script.request()

    async def _show_mean(self, report: StepsReport, seconds: float) -> None:
        """Give a pausing script the mean. For the rounds, the script is still computing."""
        if report.has_update and not self._is_over:
            await self._add(report)
            self.last = report
            self._reach(report)
        elif report.site.ranks and not self._is_over:  # its step may have jumped
            self._trainer.steps = max(self._trainer.steps, report.steps)
        mean = await self.interim.get(report.steps, seconds, unless=lambda: self._is_over)
        if (mean := self.end.means.mean if self._is_over else mean) is not None:
            await self._peer.runner.off_loop(partial(self._trainer.show, mean))
        self._script.send(MeanReply(mean is not None))
        self._repeat_requests()

    def _repeat_requests(self) -> None:
        """The script has dropped these requests, because it can serve them only at a step."""
        if self._is_notified:
            self._script.send(ReportRequest())
        if not self._saved.is_set():
            self._script.send(SaveState())

    async def _plan(self, own: Lengths) -> SitePlan:
        """Agree with the other sites on the stride of this one. A restarted script can be in a loop that the others have left."""
        control, loop, saved = self._peer.control, self._num_left + 1, self._trainer.local_optimizer
        own = own if saved.format > 1 else Lengths(1, 1)
        self._trainer.in_flight = False
        self._publish(measured=loop, stride=0.0, max_stride=0.0, **own._asdict())
        control.state_changed.set()
        while not self._is_over:
            others = other_loops(control)
            plan = self._lockstep.plan(self.progress, others, time.monotonic())
            if plan is not None and not (self.is_skipping and any(each.mean >= loop for each in others.values())):
                self._publish(stride=plan.stride, size=plan.size, max_stride=plan.max_stride, **plan.longest._asdict())
                return plan._replace(former_steps=saved.former_steps) if saved.format > 1 else OLD_RUN
            await control.state_changed.next()
        return SitePlan(own)

    async def _keep_in_step(self, unless: Callable[[], bool]) -> None:
        """Wait while this site is too far ahead of another one."""
        control, loop, logged = self._peer.control, self._num_left + 1, None
        while self._is_site and not (self.is_skipping or self._is_stopped() or unless()):
            others, num_evicted = other_loops(control), len(control.evictions.orders)
            if self._lockstep.may_go_on(loop, self.progress.rounds, others, time.monotonic(), num_evicted):
                break
            if (slowest := min((each.steps for each in others.values()), default=logged)) != logged:
                log.debug(
                    "peer %d is waiting for the slowest site, which has completed %d steps",
                    control.peer,
                    logged := slowest,
                )
            self._is_held = True
            await control.state_changed.next()
        self._is_held = False

    def _on_step(self, reached: StepReached) -> None:
        if not self._is_over:
            self._background.reach(reached)
            self.last = self.last._replace(site=reached.site) if reached.site.ranks else self.last
            self._publish()

    @property
    def _steps(self) -> int:
        """The step of the script, which can be ahead of its last report."""
        return max(self._trainer.steps, self._background.reached.steps)

    def _reach(self, report: StepsReport) -> None:
        trainer = self._trainer
        trainer.in_flight = False
        if not self._is_over:
            trainer.steps = max(trainer.steps, report.steps)
        if self._is_site:
            self._publish(rates=report.rates, base_rates=report.base_rates, keeps_training=report.keeps_training)
        self._peer.control.state_changed.set()

    async def _reply(self, report: StepsReport) -> MixedModel:
        self.last = report
        if self._is_over and self._goes_beyond_mean(report.steps):
            await self._stop_skipping()
        elif self.progress.mean > self._num_left and self._goes_beyond_mean(report.steps):
            self._pass_mean()
        reply, others = await self._answer(report), other_loops(self._peer.control)
        if (moments := self._trainer.moments) is not None:
            reply = reply._replace(has_second_moments=moments.end_request())
        if report.leaves:
            return reply
        records = self._peer.control.coordination.members.held.values()
        reply = reply._replace(has_shift=self._is_site and any(each.member.has_shift for each in records))
        quarantined = others.keys() - self._trusted(others).keys()
        if self._is_site:
            rates = self._common_rates = self._rates.highest(self.progress, others, quarantined)
            last = last_step(self._num_left + 1, others, self.progress)
            reply = reply._replace(last=last, rates=rates, is_outvoted=self._rates.is_outvoted)
            self._publish_dissent()
        if report.site.has_whole_batches:
            reply = reply._replace(standing=self._standing(self._trusted(others)))
        reply = reply._replace(must_end=self._peer.control.evictions.end is not None)
        work, num_resets = self._divide(others), self._trainer.local_optimizer.num_resets
        reply = reply._replace(slow_edge=self._peer.totals.slow_edge(self._peer.peer))
        return reply._replace(share=self.share, work=work, averaged=self.end.averaged, num_resets=num_resets)

    def _standing(self, others: Mapping[int, LoopProgress]) -> SiteStanding:
        own, loops = self.progress, others.values()
        if self._is_site:  # such sites stay in step by waiting, and share one learning rate
            return SiteStanding(scheduled=() if self.last.steps else scheduled_ahead(own, loops))
        self._rates.highest(own, others)
        same = has_same_batches(own, loops)
        step = 0 if self._peer.config.closing == "barrier" else highest_step(own, loops)
        state = self._peer.parts.algorithm.state
        weight = (state.sample_weight or self._batch_weight()) if self._weighs_own_steps() else 0.0
        standing = SiteStanding(step, same, self._rates.have_diverged, weight, state.step_limit, state.rate_factor)
        standing = standing._replace(scheduled=scheduled_ahead(own, loops))
        return standing._replace(pacemaker=self._pacemaker(others), num_sites=max(others, default=0) + 1)

    def _pacemaker(self, others: Mapping[int, LoopProgress]) -> Pacemaker | None:
        if self._peer.config.closing in ("barrier", "none"):
            return None
        return self._pacemakers.find(self.progress, others, time.monotonic(), publish_every(self._peer.num_ready()))

    def _weighs_own_steps(self) -> bool:
        """Return whether the site's learning rate has the weight of its steps. Otherwise `_batch_weight` scales its updates."""
        return bool(self._peer.parts.algorithm.state.plan.model_weights) and not self.last.site.weight

    def _batch_sizes(self) -> dict[int, int]:
        return batch_sizes({**other_loops(self._peer.control), self._peer.peer: self.progress})

    def _batch_weight(self) -> float:
        """Return the factor for the updates of a site of `grapevine.Gossip`."""
        if self.last.site.weight or self._peer.config.weighting != "samples" or not self.last.site.ranks:
            return self.last.site.weight or 1.0
        sizes, is_global = self._batch_sizes(), self._peer.parts.algorithm.sums_gradients
        return batch_weight(sizes[self._peer.peer], sizes.values(), is_global=is_global)

    def _publish_dissent(self) -> None:
        self._peer.parts.algorithm.dissent = self._rates.dissent.anomaly

    async def _answer(self, report: StepsReport) -> MixedModel:
        trainer, runner = self._trainer, self._peer.runner
        state, screening = self._peer.parts.algorithm.state, runner.interpreter.screening
        has_withheld = partial(self._background.has_withheld, screening, trainer.local_optimizer)
        if (was_withheld := has_withheld()) and report.trains_on:  # it must not get these steps back unscreened
            report = report._replace(round_id=trainer.round_id, is_full=True)
        is_valid = report.has_update and not self._is_over and await self._add(report)
        self._reach(report)
        if report.leaves:
            return await self._end_loop()
        await self._keep_in_step(unless=lambda: not report.has_update)
        state.unmixed_steps = report.num_steps if report.trains_on else 0
        round_id = 0
        if self._is_over:
            self._publish()
        elif not is_valid or report.round_id != trainer.round_id:
            round_id = await runner.off_loop(trainer.give)
        if not round_id and not self._is_over and (report.is_full or not is_valid):
            round_id = await self._wait_for_round(report.round_id if is_valid else 0)
        if self._is_over:
            await runner.off_loop(partial(trainer.give, self.end.means.mean))
        reply = MixedModel(
            round_id or report.round_id, bool(round_id) or self._is_over, self.share, trainer.steps, self._is_over
        )
        is_rejected = reply.has_model and (has_withheld() or was_withheld or not is_valid)
        reply = reply._replace(is_rejected=is_rejected, seconds_per_model=state.seconds_per_model)
        return reply if report.steps or report.has_update else await self._with_state(reply)

    async def _add(self, report: StepsReport) -> bool:
        config, trainer = self._peer.config, self._trainer
        self._pacing.measure(report.fraction * report.share, report.step_seconds)
        weight = 1.0
        if report.site.ranks:
            weight = 1.0 if self._weighs_own_steps() else self._batch_weight()
        elif config.weighting == "samples" and self._is_site:
            weight = self._site_weight()
        elif report.site.has_whole_batches and not self._is_site:
            others, slack = self._trusted(other_loops(self._peer.control)).values(), (LEAD + 1) * config.local_steps
            weight = schedule_weight(report.steps, max(report.rates, default=0.0), others, slack)
        elif config.weighting == "samples":  # the weights of all peers must sum to the number of peers
            num_peers = 1 + len(other_loops(self._peer.control))
            weight = num_peers * (report.fraction if report.fraction < 1 else 1 / self.share.num_peers)
            # A global average allows any weights. Otherwise a weight above 1 raises the peer's own learning rate, and it can diverge.
            algorithm = self._peer.parts.algorithm
            is_global = algorithm.sums_gradients or (
                config.closing == "barrier" and algorithm.num_averaged == num_peers
            )
            weight = weight if is_global else min(weight, 1.0)

        def add() -> bool:
            is_full = report.is_full and trainer.is_open and report.round_id == trainer.round_id
            return trainer.add(report._replace(rates=self._common_rates or report.rates), weight, is_last=is_full)

        return await self._peer.runner.off_loop(add)

    def _site_weight(self) -> float:
        limit = math.inf if self._peer.parts.algorithm.sums_gradients else MAX_OWN_WEIGHT
        return displacement_weight(self.progress, other_loops(self._peer.control), limit, self._peer.config.local_steps)

    async def _wait_for_round(self, before: int) -> int:
        """Wait for a round after `before`, and give the script its model. Return the trainer's `round_id`, or 0 if the loop is over."""
        trainer = self._trainer

        def give() -> int:
            round_id = trainer.give() if trainer.round_id != before else 0
            trainer.wants_model = not round_id
            return round_id

        if round_id := await self._peer.runner.off_loop(give):
            return round_id
        while trainer.wants_model and not self._is_over:
            await self._changed.next()
        if not trainer.wants_model:  # don't wait for the math thread, which is encoding the next slices
            return trainer.round_id
        return await self._peer.runner.off_loop(self._stop_waiting)

    def _stop_waiting(self) -> int:
        was_waiting, self._trainer.wants_model = self._trainer.wants_model, False
        return 0 if was_waiting else self._trainer.round_id

    async def _end_loop(self) -> MixedModel:
        """Wait for the mean model, and give it to the script."""
        if self._is_stopped():
            return MixedModel()
        # Unchanged scripts with private data make their steps at the same fractions of their loops, so they also end together.
        is_in_step = self._is_site and not self.progress.ranks
        self._reason = Reason(self.last.reason) or (Reason.FOR_ALL if is_in_step else Reason.OWN)
        self.has_ended, is_late = True, True
        while is_late:  # the loop can end just after the others have decided on a mean without it
            self._num_left += 1
            self._publish()
            while self.progress.mean < self._num_left:
                await self._changed.next()
            is_late = self._goes_beyond_mean(self.last.steps) or (
                self.progress.is_open and self._reason is Reason.FOR_ALL
            )
        self._taken = self.progress.mean
        await self._peer.runner.off_loop(partial(self._trainer.give, self.end.means.mean))
        self._trainer.steps = max(self._trainer.steps, self.progress.began)
        return MixedModel(0, True, self.share, self._trainer.steps, averaged=self.end.averaged)

    def _goes_beyond_mean(self, steps: int) -> bool:
        """Return whether the last mean was for loops with fewer steps. A script that has taken it counts its steps from there."""
        own = self.progress
        return own.is_open and own.mean > self._taken and steps > own.began

    def _pass_mean(self) -> None:
        """Let the script train on as the next loop, which the next mean concludes."""
        own = self.progress
        self._num_left, self._reason = own.mean, Reason.PASSED
        self._peer.control.publish_loop(
            num_left=own.mean, num_ended=own.mean, reason=Reason.PASSED, measured=own.measured and own.mean + 1
        )

    async def _stop_skipping(self) -> None:
        """Let a straggler train again, because its loop is longer than those whose steps it has skipped."""
        self._pass_mean()

    async def _with_state(self, reply: MixedModel) -> MixedModel:
        """Attach the optimizer state from a snapshot to a reply.

        A script that was in the middle of a step saved its state after that step, so the position may advance.
        """
        saved = self._trainer.local_optimizer
        position, num_stepped = saved.reached
        if (state := saved.state) is not None and reply.position:
            self._trainer.seek(max(self._trainer.steps, saved.steps))
            reply = reply._replace(position=self._trainer.steps, state_steps=saved.steps)
            path, mapped = await asyncio.to_thread(move_to_file, state)
            reply, saved.state = reply._replace(state=path), mapped if saved.state is state else saved.state
        return reply._replace(num_stepped=num_stepped if position == reply.position else 0, began_at=saved.began_at)

    def _divide(self, others: Mapping[int, LoopProgress]) -> float:
        """Resize this peer's shard from the measured speeds. Return its fraction of all samples if peers have different batches."""
        report = self.last
        if not self._pacing.speed:
            self._publish()
        speeds, peer = self._pacing.speeds(others), self._peer.peer
        part = self._pacing.part(speeds, 0 if self._is_site else report.batch_size, report.min_samples)
        if not (report.batch_size or self._is_site):  # batches are not sharded, so only choose a starting offset
            part = ShardRange([*speeds].index(peer) / len(speeds), 1.0)
        sizes = self._batch_sizes() if report.site.ranks else {peer: 1}
        batches = {j: sizes.get(j, sizes[peer]) / sizes[peer] for j in speeds}
        speeds = {j: speed * batches[j] for j, speed in speeds.items()}
        fastest = max(speeds.values())
        lacking = len(speeds) - sum(speeds.values()) / fastest
        self.share = ShardAssignment(
            part, 0, speeds[peer] / fastest, len(speeds), (), lacking, longest_round_trip(self._peer.transport)
        )
        work = (
            {j: batches[j] / max(others.get(j, self.progress).stride, 1.0) for j in speeds} if self._is_site else speeds
        )
        return work[peer] / sum(work.values())

    def see_records(self) -> None:
        """Update the step at which this site must stop. Call this when another peer's membership record changes."""
        if self._is_site and not self.last.keeps_training:
            self._trainer.last_step = last_step(self.progress.mean + 1, other_loops(self._peer.control), self.progress)
        if self._background.reached.steps and not self.has_ended:
            others = self._trusted(other_loops(self._peer.control))
            own, loops = self.progress, others.values()
            self._background.tell(highest_step(own, loops), self._pacemaker(others), scheduled_ahead(own, loops))

    def _trusted(self, loops: Mapping[int, LoopProgress]) -> dict[int, LoopProgress]:
        held = self._peer.control.coordination.members.held
        return {j: each for j, each in loops.items() if not held[j].member.is_quarantined}

    # the rounds

    def _is_idle(self) -> bool:
        """Return whether the round should end because the script is not training.

        An idle peer only follows the rounds of the others. It may end a round on its own only to deliver its script's final steps.
        """
        peer = self._peer
        if self.has_ended and self._trainer.has_steps:
            return True
        is_passive = self._is_held or (self.is_skipping and peer.config.closing != "barrier")
        if not (self.has_ended or self._is_over or is_passive):
            return False
        if peer.parts.algorithm.has_rounds:
            return peer.control.coordination.ahead >= 0
        is_needed = any(
            each.num_ended < self._num_left or self.is_skipping for each in other_loops(peer.control).values()
        )
        return is_needed and time.monotonic() > peer.runner.interpreter.began + IDLE_SECONDS

    def _on_round(self) -> None:
        if self._peer.parts.algorithm.has_rounds:
            self._pacing.reach(self._peer.control.round, self._steps)
        self._ask_for_report()
        if self._num_left > self.progress.num_ended:
            self._publish()
        self._changed.set()

    def _ask_for_report(self) -> None:
        trainer = self._trainer
        if (
            trainer.is_computing
            and not self._is_notified
            and (trainer.in_flight or self.last.round_id != trainer.round_id)
        ):
            self._is_notified = True
            self._script.send(ReportRequest())

    async def keep_publishing(self) -> None:
        """Update the record of this peer regularly. Never returns."""
        while True:
            self._publish()
            self._peer.control.state_changed.set()
            await asyncio.sleep(publish_every(self._peer.num_ready()) / UPDATES)

    def _publish(self, **changes: Any) -> None:
        control, trainer, before = self._peer.control, self._trainer, self.progress
        self._pacing.update_speed(self._steps, other_loops(control))
        if (site := self.last.site).ranks:
            changes |= {"stall": site.stall, **({"total": site.total, "claim": site.claim} if site.total else {})}
            changes |= {"batch_size": site.batch_size, "first_sample": site.first_sample, "scheduled": site.scheduled}
            changes["classes"] = site.classes
            changes["step_seconds"] = 0.0 if self._is_site else site.step_seconds
            newest = self._background.reached if self._background.reached.steps > self.last.steps else self.last
            is_current = self._is_site or newest.steps == self._steps  # the others compare rates by their step
            changes |= {"rates": newest.rates if is_current else (), "base_rates": self.last.base_rates}
        elif self._is_site and not before.ranks:
            changes["total"] = ENDLESS
        elif self.last.steps:  # `grapevine.part` can end the whole batches
            changes["batch_size"] = site.batch_size
        now = before._replace(
            reason=self._reason,
            round=control.round if self._peer.parts.algorithm.has_rounds else 0,
            steps=self._steps,
            num_left=self._num_left,
            rounds=self._is_site * trainer.steps // self._peer.config.local_steps,
            speed=self._pacing.speed,
            learning_rate=0.0 if self._is_site else max(self.last.rates, default=before.learning_rate),
            is_skipping=self.is_skipping,
            num_ended=self._num_left if trainer.is_open and not trainer.has_steps else before.num_ended,
            **changes,
        )
        if now != before:
            is_urgent = now.classes != before.classes
            control.coordination.publish_loop(now, asyncio.get_running_loop().time(), is_urgent=is_urgent)
        if "mean" in changes and now.is_open and not self.has_ended:
            may_skip = not (now.ranks or self._is_site or self._peer.config.closing == "barrier")
            if self._goes_beyond_mean(self.last.steps) or not may_skip:
                self._pass_mean()
        self.see_records()
        self._changed.set()

    # the state of the optimizers

    async def optimizer_state(self, is_own: bool) -> Callable[[], dict[str, Any]]:
        """Request the script's current state if needed, and return a function that builds the snapshot's optimizer entry.

        Args:
            is_own: Whether the snapshot is a local checkpoint, and is not sent to another peer.
        """
        is_current = not self.is_skipping or (is_own and self.has_ended)  # a loop can end at a lower step than the run
        if (is_own or not self._is_site) and self.last.steps and is_current:
            await self._request_state(may_be_older=is_own and self._trainer.local_optimizer.state is not None)
        return partial(self._state_for, is_own)

    def _state_for(self, is_own: bool) -> dict[str, Any]:
        """Return a snapshot's optimizer entry. A site never sends its local state, whose moments and buffers can reveal its data."""
        state = self._trainer.local_optimizer.state_dict()
        return state | {"state": None} if self._is_site and not is_own else state

    async def _request_state(self, *, may_be_older: bool) -> None:
        """Wait for the script's state. Unless `may_be_older`, also wait for the end of the script's current step."""
        if self._script.is_closed:
            return
        if self._saved.is_set():
            self._saved.clear()
            self._script.send(SaveState())
        seconds = WAITING_STATE_SECONDS if self._is_waiting or self.is_state_needed else STATE_SECONDS
        if self.is_state_needed or not may_be_older:
            seconds += 2 * (self._pacing.step_seconds or 0.0)
        num_written = None
        while num_written != (num_written := self._script.num_written):
            with suppress(TimeoutError):
                await asyncio.wait_for(first_of(self._saved.wait(), self._script.closed.wait()), seconds)
                return
            seconds = WAITING_STATE_SECONDS

    def _on_saved(self, packed: Tensor | None, steps: int) -> None:
        saved = self._trainer.local_optimizer
        if packed is not None:
            saved.state, saved.steps = packed, steps
        self._saved.set()
