"""Gives all sites the same weights again when their loops have changed them after the final mean.

An agreement has a stage, and each loop goes through its stages in ascending order. It may leave out any of them.

1. Each site publishes an `Offer`, and waits until every other site has reached this stage, or has finished.
2. The site with the lowest id averages the chosen offers (members/offer.py) with the tree all-reduce of daemon/mean_model.py, and publishes
   the checksum. If all offers are equal, nothing is sent. If that site is lost, the next one takes over.
3. A site that has not received these weights fetches them from a neighbour. All sites stay in the stage until the others have them.

No site keeps the weights of a former stage. So a site of `grapevine.Gossip` fails if it has missed them, for instance during a restart.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

import torch
from torch import Tensor

from grapevine.daemon.control_links import ControlLinks, Handlers
from grapevine.daemon.mean_model import MeanModel, checksum
from grapevine.gossip.core.algorithm import is_finite
from grapevine.gossip.ending import MAX_FETCHES, trains_on
from grapevine.members.offer import Offer, chosen
from grapevine.members.records import Member
from grapevine.sites.channel.gossip import Agreed
from grapevine.sites.daemon.script_end import STUCK_SECONDS

#: Distinguishes these streams from those of the other means.
PREFIX: Final = b"\xfeoffer"
CHECK_SECONDS: Final = 0.02


class Agreements:
    """One site's side of the agreements. It also forwards the weights of the stages that it leaves out.

    Args:
        vector: The vector [d] that the loop shares. It holds the offered weights, and gets the agreed ones.
        timeout: How long a neighbour may be silent, in seconds.
    """

    def __init__(self, control: ControlLinks, vector: Tensor, timeout: float) -> None:
        self._control, self._vector, self._timeout = control, vector, timeout
        self._means = means = MeanModel(
            control.peer, len(vector), control.transport, self._read, timeout, self._left_out, prefix=PREFIX
        )
        control.register(PREFIX, Handlers(means.receive, link_down=means.link_down))
        self._requests: asyncio.Queue[Offer] = asyncio.Queue()  # the loop waits for each reply
        self.add, self._now = self._requests.put_nowait, asyncio.get_running_loop().time

    async def run(self, reply: Callable[[Agreed], object]) -> None:
        """Serve the offers of the loop. Never returns."""
        try:
            while True:
                reply(await self.agree(await self._requests.get()))
        finally:
            self._means.close()

    async def agree(self, offer: Offer) -> Agreed:
        """Offer the weights in the vector, and replace them by the agreed ones."""
        if self.has_missed():
            return Agreed(is_missed=True)
        vector, means, loop = self._vector, self._means, self._own.loop.mean
        means.received, concluded = None, self._offer.concluded * (self._offer.loop == loop)
        is_usable = offer.has_weights and not self._own.is_quarantined and await asyncio.to_thread(is_finite, vector)
        own = await asyncio.to_thread(checksum, vector)
        self._publish(offer := offer._replace(has_weights=is_usable, loop=loop, checksum=own, concluded=concluded))
        await self._until(self._have_all_arrived, STUCK_SECONDS)
        failures = Counter[int]()

        def is_too_late() -> bool:
            return not self._offer.is_agreed and self._has_concluded(offer.stage)

        async def advance() -> None:
            while not (self._offer.is_agreed or is_too_late()):
                await self._advance(failures)
                await asyncio.sleep(CHECK_SECONDS)

        advancing = asyncio.create_task(advance())
        try:
            await self._until(
                lambda: is_too_late() or all(each.is_agreed for each in self._offers().values()), self._timeout
            )
            if advancing.done():
                advancing.result()
        finally:
            advancing.cancel()
        result, mean, means.mean, means.received = self._offer, means.mean, None, None
        if is_too_late():
            return Agreed(is_missed=True)
        if mean is None or not result.has_weights:
            self._publish(result._replace(has_weights=False, is_agreed=True))  # also after a timeout
            return Agreed()
        self._publish(result._replace(concluded=offer.stage))
        is_own = is_usable and (mean is vector or await asyncio.to_thread(torch.equal, mean, vector))
        if mean is not vector:
            await asyncio.to_thread(vector.copy_, mean)
        return Agreed(mean is not vector, not is_own, result.score if result.metric == offer.metric != 0 else None)

    def has_missed(self) -> bool:
        """Return whether another site has agreed on weights in a stage that this one has not reached. It would have waited for it."""
        return self._has_concluded(self._offer.stage * (self._offer.loop == self._own.loop.mean) + 1)

    def _has_concluded(self, stage: int) -> bool:
        """Return whether another site, which may have exited, has left this stage or a later one with agreed weights."""
        own, held = self._own, self._control.coordination.members.held
        offers = (each.member.offer for j, each in held.items() if j != own.slot)
        return bool(own.loop.ranks) and any(each.loop == own.loop.mean and each.concluded >= stage for each in offers)

    async def _advance(self, failures: Counter[int]) -> None:
        """Compute or fetch the agreed weights, if that is due."""
        offers, means = self._offers(), self._means
        if (result := next((each for _, each in sorted(offers.items()) if each.is_agreed), None)) is not None:
            holders = {
                j
                for j, each in offers.items()
                if each.is_agreed and each.checksum == result.checksum and failures[j] < MAX_FETCHES
            }
            source = min(holders.intersection(self._control.transport.linked()), default=None)
            if await self._take(result, source):
                self._publish(result._replace(concluded=self._offer.concluded))
            elif source is not None:
                failures[source] += 1
        elif min(offers) == self._control.peer:
            sites, result = chosen(offers), self._offer._replace(has_weights=False)
            if sites and len({each.checksum for each in offers.values()}) == 1:
                means.mean, result = self._vector, offers[sites[0]]
            elif sites:
                mean = await means.compute(self._others().keys(), 0)
                result = offers.get(min(means.summands), result)._replace(has_weights=True)
                result, means.mean = result._replace(checksum=await asyncio.to_thread(checksum, mean)), mean
            self._publish(result._replace(is_agreed=True, concluded=self._offer.concluded))

    async def _take(self, result: Offer, source: int | None) -> bool:
        """Get the weights that another site has agreed on. Return whether that succeeded."""
        means = self._means
        if not result.has_weights or result.checksum == self._offer.checksum:
            means.mean = self._vector
            return True
        mean, means.received = means.received, None  # another all-reduce must not write to a checked vector
        if mean is None or await asyncio.to_thread(checksum, mean) != result.checksum:
            if source is None:
                return False
            del mean
            mean, means.received = await means.fetch(source), None
            if await asyncio.to_thread(checksum, mean) != result.checksum:
                return False
        means.mean = mean
        return True

    async def _until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait for a condition. Give up after this many seconds without a transfer."""
        until = self._now() + seconds
        while not condition() and self._now() < until:
            if any(map(self._means.uses, self._control.transport.linked())):
                until = self._now() + seconds
            await asyncio.sleep(CHECK_SECONDS)

    async def _read(self, place: slice, _: int) -> Tensor:
        return self._vector[place].clone()

    # the records

    @property
    def _own(self) -> Member:
        return self._control.coordination.members.own

    @property
    def _offer(self) -> Offer:
        return self._own.offer

    def _publish(self, offer: Offer) -> None:
        self._control.announce(self._own.state, offer=offer)

    def _others(self) -> Mapping[int, Member]:
        coordination = self._control.coordination
        members = (coordination.members.held[j].member for j in coordination.connected())
        return {each.slot: each for each in members if each.is_ready_or_training}

    def _offers(self) -> dict[int, Offer]:
        """Return the offers of all sites that are in the stage of this one."""
        members = (self._own, *self._others().values())
        return {each.slot: each.offer for each in members if each.offer.key == self._offer.key}

    def _left_out(self) -> set[int]:
        return {self._own.slot, *self._others()}.difference(chosen(self._offers()))

    def _have_all_arrived(self) -> bool:
        """A site of `grapevine.Gossip` does not wait for an unchanged script, which lacks its stages, or for a loop with another end."""
        own = self._own.loop
        awaited = (each for each in self._others().values() if each.loop.ranks or not own.ranks)
        awaited = (each for each in awaited if not (trains_on(each.loop, own) or each.loop.has_left_before(own.mean)))
        awaited = (
            each for each in awaited if not (each.loop.has_finished or each.loop.has_left_before(self._offer.loop))
        )
        return all(each.offer.key >= self._offer.key for each in awaited)
