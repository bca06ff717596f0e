"""Executes the effects of a peer that receives requests and then replies, such as a parameter server: `Gather`, `Either` and `Reply`."""

import math
from collections.abc import Callable

from grapevine.gossip.actions import Actions, WaitForChange
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.effects import Gather, Inbox, Reply
from grapevine.gossip.exchange.exchanges import Exchanger
from grapevine.gossip.exchange.waits import Waits
from grapevine.gossip.round_closing.policies import CloseReason


class Requests:
    """Waits for the requests of other peers, and sends the replies."""

    def __init__(self, exchanger: Exchanger, coordination: Coordination, waits: Waits) -> None:
        self._exchanger = exchanger
        self._coordination = coordination
        self._waits = waits

    def gather(self, effect: Gather) -> Actions[Inbox]:
        """Begin to receive the requests now. Return the actions that wait for them."""
        self._exchanger.expect(effect, self._waits.now)
        return self._wait_for_requests(effect)

    def gather_until_closed(self, effect: Gather, is_batch_done: Callable[[], bool]) -> Actions[Inbox | CloseReason]:
        """Return the requests once enough have arrived. If the round closes first, return the reason."""
        while True:
            self._waits.check_stop()
            self._exchanger.expect(effect, self._waits.now)
            if self._exchanger.has_enough(effect):
                return self._exchanger.inbox()
            reason, until = self._coordination.decide(is_batch_done(), self._waits.now)
            if reason is not None:
                return reason
            yield WaitForChange(until)

    def _wait_for_requests(self, effect: Gather) -> Actions[Inbox]:
        """Wait until enough requests have arrived or no other is expected, and return them. A peer has until its deadline to send one."""
        exchanger, started = self._exchanger, self._waits.now
        expected, until = exchanger.expected, started + self._waits.shortest
        self._waits.current = started, expected.keys
        while expected and not exchanger.has_enough(effect):
            self._waits.check_stop()
            exchanger.drop_departed_peers()
            if self._waits.now >= until:
                deadlines = {peer: self._waits.deadline(expected[peer], started) for peer in sorted(expected)}
                for peer in [j for j in deadlines if self._waits.now >= deadlines[j]]:
                    exchanger.give_up(peer, "deadline")
                until = min((deadlines[j] for j in expected), default=math.inf)
            if expected:
                yield WaitForChange(until)
        self._waits.current, last = None, -1
        for last, arrived_at in exchanger.arrivals:
            self._waits.deadlines.observe(last, max(arrived_at - started, 0.0))
        self._waits.count(last, started)
        self._waits.check_stop()
        return exchanger.inbox()

    def reply(self, effect: Reply, *, is_computing: bool) -> Actions[Inbox]:
        """Send other peers the replies to their requests. Return the reasons of the failed exchanges."""
        started, exchanges = self._waits.now, self._exchanger.reply(effect)
        yield from self._waits.for_pending()
        if not is_computing:  # otherwise this time counts as computation
            self._waits.seconds += self._waits.now - started
        return Inbox({}, self._exchanger.results(exchanges).lost)
