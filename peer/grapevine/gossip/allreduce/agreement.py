"""The part of a round that waits until the peers agree on the members of the ring (views.py), and copies their state if necessary."""

from collections.abc import Callable
from typing import Final

from grapevine.gossip.actions import Actions, CatchUp, Superseded, WaitForChange
from grapevine.gossip.allreduce.views import Views
from grapevine.gossip.core.algorithm import RoundBroken
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.effects import GetView, View
from grapevine.gossip.exchange.waits import Waits
from grapevine.system.exit_codes import ExitCode, Fatal

#: The pause between two attempts to copy the state of another member of the ring.
RETRY_SECONDS: Final = 0.2
#: If the all-reduce of a round fails although no member was lost, the peers repeat it. After this number of repetitions, the peer stops.
MAX_REPEATS: Final = 3
#: The reasons for such a failure: a neighbour missed its deadline, or its vector was invalid.
OWN_REASONS: Final = ("deadline", "corrupt")


class RingAgreement:
    """Keeps the rounds of one peer consistent with the agreed view.

    Args:
        update_view: Makes the driver continue the agreement.
        timeout: How many seconds to wait for an agreement, before raising Fatal.
    """

    def __init__(
        self, views: Views, coordination: Coordination, waits: Waits, update_view: Callable[[], None], timeout: float
    ) -> None:
        self._views = views
        self._coordination = coordination
        self._waits = waits
        self._update_view = update_view
        self._timeout = timeout
        self._repeats = (-1, 0)  # the latest round with a failure for one of OWN_REASONS, and their number

    @property
    def is_left_out(self) -> bool:
        """Whether the others continue without the gradients of this peer."""
        return self._views.view is not None and not self._views.is_current

    def begin_round(self) -> Actions[None]:
        """Wait until there is a view, and this peer has its state."""
        while not (yield from self._agree()):
            yield from self._catch_up(ends_round=False)
        self._views.begin_round()

    def end_round(self) -> None:
        self._views.state_is_whole()
        self._update_view()

    def get_view(self, effect: GetView) -> Actions[View | None]:
        """Execute `GetView`. Raises Superseded if the others have finished the round without the gradients of this peer."""
        views, started = self._views, self._waits.now
        if effect.failed is not None:
            assert isinstance(effect.failed, RoundBroken)
            self._count_repeat(effect.failed)
            views.sum_failed(self._waits.now)
            self._update_view()
        has_result = False
        while not (has_result or (yield from self._agree())):
            if not views.contains_contribution():
                raise Superseded
            has_result = yield from self._catch_up(ends_round=True)
        self._waits.seconds += self._waits.now - started
        return None if has_result else views.begin_sum()

    def _count_repeat(self, failed: RoundBroken) -> None:
        """Count a failed all-reduce, which must be repeated.

        Raise Fatal if the all-reduce of this round was already repeated MAX_REPEATS times.
        """
        if failed.reason not in OWN_REASONS or self._waits.is_sum_broken:
            return
        round, count = self._repeats
        self._repeats = self._coordination.round, count + 1 if round == self._coordination.round else 1
        if self._repeats[1] > MAX_REPEATS:
            why = f"the exchange with peer {failed.peer} failed {MAX_REPEATS + 1} times ({failed.reason})"
            advice = "if that peer is only slow, use a longer --round-timeout"
            raise Fatal(ExitCode.LOST, f"peer {self._coordination.peer}: {why}; {advice}")

    def _agree(self) -> Actions[bool]:
        """Wait until the peers agree on the members of the ring. Return whether this peer has the state with which they continue."""
        self._waits.check_stop()
        views, timeout = self._views, self._timeout
        until = self._waits.now + timeout
        while views.view is None:
            if self._waits.now >= until:
                own = self._coordination.members.own
                why = f"peer {own.slot} and the others did not agree on the members of the ring within {timeout:g} s"
                links = f"; it has no link to peers {', '.join(map(str, own.broken_links))}" if own.broken_links else ""
                raise Fatal(ExitCode.LOST, why + links)
            was_copying = self._coordination.is_any_copying()
            yield WaitForChange(until)
            self._waits.check_stop()
            if was_copying:
                until = self._waits.now + timeout
        return views.is_current

    def _catch_up(self, *, ends_round: bool) -> Actions[bool]:
        """Copy the target state of the view, and return whether that succeeded.

        Args:
            ends_round: Whether it is the result of this round.
        """
        views = self._views
        has_state: bool = yield CatchUp(views.target, views.target_round - ends_round, views.begin_copy())
        if not (has_state and ends_round):  # otherwise the end of the round does this
            views.state_is_whole()
            self._update_view()
        until = self._waits.now + RETRY_SECONDS
        while not has_state and self._waits.now < until:
            yield WaitForChange(until)
        return has_state
