"""How long a round of `grapevine.Gossip` waits for a site."""

from types import SimpleNamespace
from typing import Any

from grapevine.gossip.round_closing.policies import CloseReason, First
from grapevine.sites.daemon.site_ring import Punctual


def test_a_round_waits_only_for_the_grace_after_another_site_has_closed_it() -> None:
    view: Any = SimpleNamespace(opened_at=0.0, own_done=False, ahead=-1)
    grace = [0.25]
    policy = Punctual(First(), lambda cut_at: cut_at + grace[0])
    assert policy.decide(view, 0.5) is None
    assert policy.wake_at(view) is None

    view.ahead = 0
    assert policy.decide(view, 1.0) is None
    assert policy.decide(view, 1.2) is None
    assert policy.wake_at(view) == 1.25
    assert policy.decide(view, 1.25) is CloseReason.PEER_CLOSED

    view.opened_at, grace[0] = 2.0, 0.0
    assert policy.decide(view, 3.0) is CloseReason.PEER_CLOSED
