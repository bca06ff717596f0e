"""Rank 0 of a site that all-reduces its gradients. All sites apply the same log of means (sites/daemon/gradient_log.py), in order.

An entry of the log has one of two kinds, which its settings name:

- The loop gets the mean at the end of `Gossip.chunks`, for all optimizers. Its own code then clips and applies it, so only the loop can
  apply an entry that it has missed. It does so in an iteration without chunks.
- Otherwise the mean is taken just before one optimizer, after the loop's clipping. A site that has missed such entries runs the optimizers
  itself, and leaves only the newest entry to the loop's call.

Each step of the second kind has an entry for each optimizer. If a loop leaves one out, as a GAN does, that entry has no gradients. A site
that calls such an optimizer out of turn keeps its gradient for the next turn, so the optimizer runs as often as in one process.
"""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.allreduce.contribution import AllReduceResult
from grapevine.allreduce.pending import ABSENT, PRESENT
from grapevine.channel.shared_memory import map_vector
from grapevine.checkpoints.snapshot import BadSnapshot, Tree, unpack_tree
from grapevine.checkpoints.state_files import StateWriter, take_state
from grapevine.gossip.core.descent import descent_of
from grapevine.members.loop_progress import Reason
from grapevine.options.request import ClusterRequest
from grapevine.sites.api.leader import NO_STEP, Leader, SiteParts
from grapevine.sites.api.optimizer_states import COPIES, OptimizerStates
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.ring_ranks import RingRanks, fused_scale
from grapevine.sites.channel.gossip import (
    AFTER,
    Evidence,
    GradientReady,
    MixedModel,
    SiteFacts,
    SumKey,
)
from grapevine.sites.channel.messages import Joined
from grapevine.sites.core.daemon_connection import DaemonConnection
from grapevine.sites.core.device_copies import Pair
from grapevine.sites.core.ring_slots import DRIFTED, OVERRIDDEN, RingSlots
from grapevine.sites.core.saved_state import IN_VECTOR_ORDER, or_none
from grapevine.sites.core.step_settings import rate_of
from grapevine.sites.core.transfers import as_real

#: Takes the place of an optimizer's number in an entry that follows `Gossip.chunks`.
ALL: Final = -1
#: The key of the saved optimizers that have run in an incomplete step.
STEPPED: Final = "stepped"
OTHER_LOOPS: Final = (
    "with ring-all-reduce, either all sites use gossip.chunks or none, because they would clip different gradients; the "
    "callbacks do not use it"
)


class Own(NamedTuple):
    """The gradients that a site has.

    Attributes:
        share: The part of its batch whose mean they are; 0 if there are none.
        scale: The factor that a GradScaler has put into them.
        may_overflow: Whether they have a GradScaler that has not checked them yet.
    """

    share: float = 0.0
    scale: float = 1.0
    may_overflow: bool = False


class Reduced(NamedTuple):
    """The outcome of an all-reduce.

    Attributes:
        settings: Those for each optimizer that applies the mean. Empty if there is no mean.
        has_overflowed: Whether the site's own gradients were left out, because they were not finite.
    """

    settings: Sequence[str] = ()
    has_overflowed: bool = False


class RingLeader(Leader):
    def __init__(
        self, daemon: DaemonConnection, request: ClusterRequest, parts: SiteParts, facts: SiteFacts, ring: RingRanks
    ) -> None:
        super().__init__(daemon, request, parts, facts)
        self._ring, self._optimizers = ring, parts.replica.optimizers
        self._applied: SumKey = 0, AFTER  # with AFTER, its step is complete
        self._stepped, self._called = (
            set[int](),
            set[int](),
        )  # the optimizers that have run, and that the loop has called
        self._num_loops = 0  # of `Gossip.chunks` in this step
        self._share = 0.0  # of a batch, in this step
        self._present = set[int]()  # the slots with an own gradient
        self._has_agreed = False
        self._ran_at: dict[int, int] = {}  # by optimizer: the last step with its gradients
        self._pausing = set[int]()  # the optimizers that have had an entry without gradients

    def begin(self, step: int) -> tuple[Joined, MixedModel, bool]:
        joined, _, _ = super().begin(step)
        assert self._gradients is not None
        self._memory, self._slots = self._gradients, RingSlots(self._model, self._gradients)
        for each in self._optimizers:  # numbers them in the same order at all sites
            self._site.history(each)
        self.steps = self._first_step = self._last_own = self._run_step
        return joined, self._reply(), False

    @property
    def _run_step(self) -> int:
        return self._applied[0] - (self._applied[1] != AFTER)

    @property
    def _next(self) -> SumKey:
        step, index = self._applied
        return (step + 1, 0) if index == AFTER else (step, index + 1)

    def _reply(self) -> MixedModel:
        """Return the last reply, with this site's position in the log."""
        reply, position = self._site.reply, self.steps if self.skips else self._run_step
        return reply._replace(position=position, standing=reply.standing._replace(step=0, pacemaker=None))

    # after `Gossip.chunks`

    @property
    def is_behind(self) -> bool:
        return self._site.reply.newest >= self._next and not self.skips

    @property
    def has_deadline(self) -> bool:
        return self._site.reply.closes_at < math.inf

    def has_closed(self, chunk_seconds: float) -> bool:
        """Return whether another chunk would be too late. The daemon sends a message when the round closes, and hardly any other."""
        if self._request.options.get("closing") == "barrier" or self.skips:
            return False
        return time.monotonic() + chunk_seconds > self._site.reply.closes_at or self._daemon.has_message(0)

    def reduce_all(self, own: Own) -> Reduced:
        """Replace the gradients of all optimizers by the next mean."""
        index, self._num_loops = self._num_loops, self._num_loops + 1
        weight = self._write(ALL, own)
        has_overflowed = own.share > 0 and not weight
        is_finite = not has_overflowed or own.may_overflow
        # A copied state can be in the middle of a step with several loops.
        while not self.skips and self._next[1] == index:
            if (entry := self._exchange(ALL, weight, is_finite=is_finite)) is not None:
                number, settings = entry
                if number == ALL and self._read(ALL, own.scale):
                    return Reduced(settings, has_overflowed)
                break
            weight, is_finite = 0.0, True
        # After the end of the run, the loop keeps its own gradients, so that a GradScaler does not skip all further steps.
        return Reduced([""] * len(self._optimizers) if self.skips and own.share else ())

    # before an optimizer

    def reduce_one(self, number: int, own: Own, interval: int) -> Reduced:
        """Replace the gradients of an optimizer by the newest mean, after applying all earlier ones. See `Ring` for `interval`."""
        is_late = number in self._stepped - self._called  # this site has already run it for the loop
        self._called.add(number)
        weight = 0.0 if is_late else self._write(number, own)
        is_finite = weight > 0 or not own.share
        while not (self.skips or is_late):
            key, is_optional = self._next, self._is_out_of_turn(number, interval)
            entry = self._exchange(number, weight, is_finite=is_finite, is_optional=is_optional)
            # Sites can offer different optimizers for one entry, and then only one of them counts.
            is_lost = weight > 0 and entry is not None and entry[0] != number and self._has_gradients(number)
            weight, is_finite = 0.0, True
            if entry is None:
                is_late = number in self._stepped
            elif entry[0] == number and self._site.reply.newest < (key[0] + 1, key[1]):
                return Reduced(entry[1] if self._read(number, own.scale) else ())
            else:
                self._apply(*entry)
                weight = self._write(number, own) if is_lost else 0.0
        return Reduced()

    def _is_out_of_turn(self, number: int, interval: int) -> bool:
        """Return whether the loop calls an optimizer too soon after another site, or in a step that it has not chosen it for."""
        step = self._next[0]
        has_jumped = step > self._last_own + 1 and number in self._pausing
        return len(self._optimizers) > 1 and (has_jumped or step < self._ran_at.get(number, -interval) + interval)

    def _has_gradients(self, number: int) -> bool:
        flags = self._memory.flags.tolist()
        return any(flags[slot] == PRESENT for slot in self._slots_of(number))

    def _apply(self, number: int, settings: Sequence[str]) -> None:
        if number != ALL and self._read(number, fused_scale(self._optimizers[number]), keeps_own=True):
            self._ring.step(number, settings[0])

    def skip_to(self, steps: int, *, is_in_step: bool) -> MixedModel:
        """Take part without a gradient in the steps up to this one, because a GradScaler has skipped the optimizers.

        Args:
            is_in_step: Whether the loop has computed the gradients of the next step.
        """
        if self._num_loops and not is_in_step:
            self._end_step()
        self._take_part(steps)
        if self._applied[1] == AFTER and not self._num_loops:
            self._end_step()
            self._last_own = self._run_step
        return self._reply()

    def _take_part(self, steps: int) -> None:
        """Complete the steps up to this one, for the optimizers that the loop has left out."""
        while self._run_step < steps and not (self.skips or self._num_loops):
            stepped = self._stepped if self._applied[1] != AFTER else set()
            number = min({*range(len(self._optimizers))} - stepped)
            if (
                entry := self._exchange(number, 0.0, is_finite=True, is_optional=len(self._optimizers) > 1)
            ) is not None:
                self._apply(*entry)

    def _end_step(self) -> None:
        if self._num_loops:
            self._applied = self._applied[0], AFTER
        if self._applied[1] == AFTER:
            self._stepped.clear()
        self._called.clear()
        self._num_loops = 0

    def after_step(self, steps: int, total: float) -> MixedModel:
        """Count a step. The next gradient reports it."""
        if len(self._called) < len(self._optimizers) and self._applied[1] != AFTER:
            self._take_part(self._applied[0])
        self._end_step()
        self.steps = self._last_own = steps if self.skips else self._run_step
        self._replica.check_shapes(self._model)
        share, self._share = self._share, 0.0
        if share:
            self._num_own += 1
            self._scales.add_step(self._site.reply, share)
        self._site.add_step(share * (self.facts.batch_size or self.facts.ranks), counts=share > 0)
        self._report_progress(self.steps, total)
        return self._reply()

    # one entry of the log

    def _numbers(self, number: int) -> Sequence[int]:
        return range(len(self._optimizers)) if number == ALL else [number]

    def _slots_of(self, number: int) -> list[int]:
        return sorted({slot for each in self._numbers(number) for slot in self._ring.slots[each]})

    def _write(self, number: int, own: Own) -> float:
        """Copy the gradients into their slots. Return their share of a batch, or 0 if they are not finite."""
        self._present = set[int]()
        if not own.share or self.skips:
            return 0.0
        self._share, slots, pairs = own.share, self._memory.slots, []
        for slot in self._slots_of(number):
            if (gradient := self._model.parameters[slot].grad) is None:
                slots[slot].zero_()
            else:
                self._present.add(slot)
                pairs.append(Pair(slots[slot], gradient.to_dense() if gradient.is_sparse else gradient))
        self._transfers.to_host(pairs, None if own.scale == 1 else partial(_unscale, own.scale))
        self._slots.write_buffers()
        return own.share * bool(
            torch.stack([slots[-1].sum(), *(each.on_host.sum() for each in pairs)]).isfinite().all()
        )

    def _exchange(
        self, number: int, weight: float, *, is_finite: bool, is_optional: bool = False
    ) -> tuple[int, list[str]] | None:
        """Offer the gradients in the slots, and wait for the next entry. Return its optimizer and settings, or None after a jump."""
        site, key, first = self._site, self._next, self._optimizers[max(number, 0)]
        flags = self._memory.flags.zero_().numpy()
        flags[self._slots_of(number)], flags[-1] = ABSENT, PRESENT
        flags[[*self._present] if weight else []] = PRESENT
        own = [self._ring.read_settings(each) for each in self._numbers(number)]
        offer = GradientReady(key, self._applied, weight, is_finite, settings="\n".join([str(number), *own]))
        # The highest rate wins. Without a gradient, the loop may have jumped, and its rate is then that of another step.
        offer = offer._replace(rate=rate_of(first.param_groups) * (weight > 0), base=site.history(first).base)
        offer = offer._replace(marks=self._ring.marks(key[0]), evidence=self._evidence_for(number, weight))
        self.steps = self._run_step
        site.report(offer=offer._replace(is_optional=is_optional))
        while _is_missed(site.reply.sum):  # the daemon copies a state when the loop waits for a new entry
            key = max(key[0], site.reply.newest[0]) + 1, 0
            site.report(offer=offer._replace(key=key, weight=0.0, rate=0.0, is_finite=True))
        if site.reply.sum is None:
            return None
        head, *settings = site.reply.sum.settings.split("\n")
        chosen = next((each for each in range(len(self._optimizers)) if head == str(each) and len(settings) == 1), ALL)
        if (chosen == ALL) != (number == ALL) and not self._has_agreed:
            raise refusal(OTHER_LOOPS)
        self._has_agreed = True
        self._count(key, chosen)
        if chosen == number and weight:
            for each, ours, theirs in zip(self._numbers(number), own, settings, strict=False):
                for name in site.history(self._optimizers[each]).overridden(ours, theirs, 1.0):
                    site.say_once(OVERRIDDEN.format(name))
        return chosen, settings

    def _evidence_for(self, number: int, weight: float) -> Evidence:
        if self._request.has_own_data or not weight:
            return Evidence()
        # With several optimizers, no one loss belongs to a gradient.
        losses = self._losses.of_current_step() if self._losses.are_exact and len(self._optimizers) == 1 else ()
        return Evidence(tuple(losses), descent_of(*(self._optimizers[each] for each in self._numbers(number))))

    def _count(self, key: SumKey, number: int) -> None:
        """Move on to an entry. A step is complete when each optimizer has had one."""
        if key[0] != self._applied[0]:
            self._stepped.clear()
        if number != ALL:
            self._stepped.add(number)
            if self._has_gradients(number):
                self._ran_at[number] = key[0]
            else:
                self._pausing.add(number)
        self._applied = (key[0], AFTER) if len(self._stepped) == len(self._optimizers) else key

    def _read(self, number: int, scale: float, *, keeps_own: bool = False) -> bool:
        """Load the mean and the common buffers. Return False if no site had a gradient."""
        slots, flags, memory = self._slots_of(number), self._memory.flags.tolist(), self._memory.slots
        self._slots.read_buffers()
        if not (present := {slot for slot in slots if flags[slot] == PRESENT}):
            return False
        with self._ring.new_gradients(slots, present, keeps_own=keeps_own):
            found = ((memory[slot], self._model.parameters[slot].grad) for slot in sorted(present))
            pairs = [Pair(mean if scale == 1 else mean.mul_(scale), to) for mean, to in found if to is not None]
            self._transfers.from_host(pairs)
        return True

    # the mean and the end

    def end(self, steps: int, reason: Reason = Reason.OWN) -> bool:
        if not (self._has_agreed or self.skips) and super()._has_changed():
            raise refusal(NO_STEP)
        self._model.read()  # the daemon has no current weights
        return super().end(steps, reason)

    def show_mean(self, steps: int, seconds: float, *, is_budgeted: bool = False) -> bool:
        """The model is that of all sites already."""
        return True

    def show_replica(self) -> None:
        pass

    def _has_changed(self) -> bool:
        return False

    # for the core

    def load(self, reply: MixedModel, load_model: Callable[[], object]) -> None:
        if reply.has_drifted:
            self._site.say_once(DRIFTED)
        if reply.applied is not None:
            self._applied, self._stepped = reply.applied, set()
            if reply.applied[1] != AFTER and (path := reply.moments or reply.state):
                self._stepped = _stepped_in(Path(path), len(self._optimizers))
        load_model()  # first, because the copies of the weights in a state must not follow it
        if reply.state:
            self._states.load(reply.state)
        if moments := take_state(reply.moments):  # they never have registered objects
            with suppress(BadSnapshot):  # the ring then notices that the weights differ
                OptimizerStates.restore(self._states, unpack_tree(moments, copy=False))
        if reply.state or reply.moments:
            self._replica.copies.adopt(is_mixed=False)

    def save(self) -> None:
        self._site.save(self._state_to_save)

    def _state_to_save(self, writer: StateWriter) -> Tree:
        """Return the state after `_applied`. Sites with private data send each other only the `moments`."""
        own = {**(or_none(lambda: self._states.read(writer)) or {}), STEPPED: sorted(self._stepped)}
        common = [IN_VECTOR_ORDER, "classes", "groups", COPIES, STEPPED] if self._request.has_own_data else []
        parts = {"moments": {name: own.pop(name) for name in common if name in own}, "own": own}
        packed = {name: or_none(partial(writer.packed, each)) if each else None for name, each in parts.items()}
        tensors = [*map(as_real, self._model.parameters), self._slots.common_buffers]
        return {"model": writer.joined(tensors, self._transfers.whole), "key": [*self._applied], **packed}


def _stepped_in(path: Path, num_optimizers: int) -> set[int]:
    """Return the optimizers that have run in the incomplete step of a saved state."""
    with suppress(BadSnapshot, LookupError, TypeError):
        saved = unpack_tree(map_vector(path, path.stat().st_size, torch.uint8).numpy().data, copy=False)[STEPPED]
        if len(found := {each for each in range(num_optimizers) if each in saved}) < num_optimizers:
            return found
    return set()


def _unscale(scale: float, target: Tensor, source: Tensor) -> None:
    torch.div(source, scale, out=target)


def _is_missed(total: AllReduceResult | None) -> bool:
    return total is not None and not total.settings
