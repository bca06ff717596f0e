"""Connects a script that all-reduces gradients with the rounds of its peer.

The script sends `GradientReady` for each gradient. It gets the reduced gradient only while a round is open, so it is still waiting when a
checkpoint is taken between two rounds.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from torch import Tensor

from grapevine.checkpoints.snapshot import unpack_tree
from grapevine.checkpoints.state_files import move_to_file
from grapevine.daemon.peer import Peer
from grapevine.members.loop_progress import LoopProgress
from grapevine.sites.channel.gossip import AFTER, GradientReady, MixedModel, StepsReport
from grapevine.sites.daemon.gradient_ring import GradientRing
from grapevine.sites.daemon.gradient_trainer import GradientTrainer
from grapevine.sites.daemon.script_connection import ScriptConnection
from grapevine.sites.daemon.script_end import STUCK_SECONDS, other_loops
from grapevine.sites.daemon.script_link import ScriptLink
from grapevine.sites.daemon.state_copy import StateCopy
from grapevine.sites.protocol.pacing import Pace, common_shard


class GradientLink(ScriptLink):
    _trainer: GradientTrainer

    def __init__(
        self, script: ScriptConnection, peer: Peer, trainer: GradientTrainer, is_stopped: Callable[[], bool]
    ) -> None:
        super().__init__(script, peer, trainer, is_stopped)
        assert isinstance(peer.parts.algorithm, GradientRing)
        self._ring = ring = peer.parts.algorithm
        self._has_ended_skipping = False
        self._storing: asyncio.Task[None] | None = None
        trainer.is_awaited, self.end.of_script = lambda: ring.is_awaited, trainer.model
        trainer.is_quarantined = lambda: (
            peer.config.peers > 2 and ring.anomaly is not None and ring.anomaly.is_quarantined
        )
        self._copy = StateCopy(ring, peer.snapshots, max(peer.config.round_timeout, STUCK_SECONDS))

    async def catch_up(self) -> None:
        await self._copy.after_round(self._peer.control.round, time.monotonic())

    @property
    def is_skipping(self) -> bool:
        if self.has_ended:  # the reduced gradients of later steps do not concern it
            return self._has_ended_skipping
        # A script that gets a state in place of a reduced gradient has already computed its part of that step.
        steps = self.last.steps if self.last.offer is None else self.last.offer.key[0]
        return steps < self._trainer.position or self._trainer.log.is_stale or self._is_over

    async def _answer(self, report: StepsReport) -> MixedModel:
        reply = await self._wait_for_answer(report)
        return reply._replace(frozen_at=self._trainer.log.frozen_at)

    async def _wait_for_answer(self, report: StepsReport) -> MixedModel:
        trainer, offer, off_loop = self._trainer, report.offer, self._peer.runner.off_loop
        self._pacing.measure(report.fraction * report.share, report.step_seconds)
        slots = [] if offer is None else await off_loop(partial(trainer.hand_over, report, offer))
        if offer is None and report.num_steps:
            await off_loop(partial(trainer.count, report, is_valid=True, is_last=False))
        self._reach(report)
        if report.leaves:
            return await self._end_loop()
        if offer is not None:
            self._ring.see(offer)
            if not self._is_site:  # a site has no shard, and its timing may depend on its private data
                self._ring.pace = Pace(self._pacing.speed, report.num_ahead)
            await self._keep_in_step(lambda: trainer.local_optimizer.is_new or offer.key[0] <= trainer.log.newest[0])
            self._ring.request = offer, slots[-1:] if offer.is_optional else slots
            self._peer.control.state_changed.set()
        while not self._is_over:
            round_id = trainer.round_id
            if (reply := await off_loop(partial(self._try_to_answer, offer))) is not None:
                self._publish()
                return reply._replace(round_id=trainer.round_id, has_drifted=self._ring.has_drifted)
            if round_id == trainer.round_id:
                await self._changed.next()
        self._ring.request = None
        await off_loop(partial(trainer.give, self.end.means.mean))
        return MixedModel(has_model=True, is_over=True)

    def _try_to_answer(self, offer: GradientReady | None) -> MixedModel | None:
        trainer, saved = self._trainer, self._trainer.local_optimizer
        position = trainer.log.newest[0] if trainer.log.is_stale else trainer.position
        if not saved.is_new and offer is None:
            return MixedModel(position=position)
        if not trainer.is_open or (self._ring.is_awaited and not saved.is_new):
            return None
        self._ring.request = None
        if saved.is_new or offer is None:
            saved.is_new, trainer.steps = False, trainer.position
            trainer.give()
            reply = MixedModel(has_model=True, position=position, state_steps=trainer.position, began_at=saved.began_at)
            (state, saved.state), (moments, saved.moments) = move_to_file(saved.state), move_to_file(saved.moments)
            return reply._replace(state=state, moments=moments, applied=saved.key)
        trainer.steps = max(trainer.steps, offer.key[0])
        return MixedModel(position=position, sum=trainer.deliver(offer.key))

    async def _end_loop(self) -> MixedModel:
        self._has_ended_skipping = self.is_skipping
        reply, trainer = await super()._end_loop(), self._trainer
        if reply.has_model and not reply.averaged.is_premature:
            await self._peer.runner.off_loop(partial(self._continue_from_mean, lacks_moments=trainer.had_other_model))
        trainer.had_other_model = False
        return reply

    async def _stop_skipping(self) -> None:
        # The scripts whose optimizers have made the skipped steps are leaving.
        await self._peer.runner.off_loop(partial(self._continue_from_mean, lacks_moments=False))
        self._trainer.had_other_model = False
        await super()._stop_skipping()

    def _continue_from_mean(self, *, lacks_moments: bool) -> None:
        trainer = self._trainer
        trainer.pending.clear()
        if (key := (self.end.averaged.began, AFTER)) > trainer.log.applied:
            trainer.log.skip_to(key, lacks_moments=lacks_moments)
            trainer.local_optimizer.is_new = False

    def _divide(self, others: Mapping[int, LoopProgress]) -> float:
        """With a barrier, derive the shard from the speeds that all members received with this step."""
        work, report = super()._divide(others), self.last
        if self._peer.config.closing == "barrier" and report.batch_size and not self._is_site:
            key, paces = self._ring.paces
            paces = paces if report.offer is not None and report.offer.key == key else {}
            part, delay = common_shard(self._peer.peer, paces, report.batch_size, report.min_samples)
            self.share = self.share._replace(part=part, delay=delay)
        return work

    def _publish_dissent(self) -> None:
        """Do nothing, because the ring votes in each round, and on all settings."""

    def _ask_for_report(self) -> None:
        """Do nothing, because the script already reports every gradient."""

    # the state of the script

    async def optimizer_state(self, is_own: bool) -> Callable[[], dict[str, Any]]:
        sums = self._trainer.log
        others = other_loops(self._peer.control).values()
        if sums.is_stale and all(each.is_skipping or each.num_ended > each.mean for each in others):
            await self._peer.runner.off_loop(lambda: sums.skip_to(sums.newest))  # no peer has newer weights
        if sums.has_moved_on and not sums.is_stale:
            await self._request_state(may_be_older=is_own and sums.since_saved is not None)
        if (storing := self._storing) is not None:
            self._storing = None
            await asyncio.shield(storing)
        return partial(self._state_for, is_own)

    def _on_saved(self, packed: Tensor | None, steps: int) -> None:
        trainer, saved, master = self._trainer, self._trainer.local_optimizer, self._peer.runner.master

        def store() -> None:
            if packed is not None and not (saved.is_new or trainer.log.is_stale):
                tree = unpack_tree(packed.numpy().data, copy=False)
                with master.lock:
                    master.params.copy_(tree["model"])
                saved.key = max(trainer.log.applied, (tree["key"][0], tree["key"][1]))
                saved.state, saved.moments, saved.steps = tree["own"], tree["moments"], steps
                trainer.log.keep_from(saved.key)

        self._storing = asyncio.create_task(self._peer.runner.off_loop(store))
        self._storing.add_done_callback(lambda _: self._saved.set())
