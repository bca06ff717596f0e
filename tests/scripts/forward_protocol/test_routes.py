"""The leader selects the process group between hosts only if exactly its members take part, and all of them are ready."""

import pytest

from grapevine.allreduce.decision import AllReducePlan
from grapevine.scripts.forward.protocol import routes
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import GroupOffer, GroupPlan, PeerStatus, Route, ShardReport

REDUCE_PLAN = AllReducePlan(512, 0, {0: 1.0, 1: 1.0}, (), (1 << 20, 0), "fp32")
READY = GroupOffer("cpu", "a", "ready", number=256, size=2)
HOSTS, ITEMS = {0: "a", 1: "a"}, (("key", "ff"),)


def route_for(*offers: GroupOffer | None, reduce_plan: AllReducePlan = REDUCE_PLAN, num_hosts: int = 3) -> Route:
    received = {
        slot: ShardReport((2, 1), "sum", Fingerprint(), is_streamed=True, offer=offer)
        for slot, offer in enumerate(offers)
    }
    route = routes.make_route(reduce_plan, {slot: PeerStatus(host=slot % num_hosts) for slot in range(3)}, received)
    assert routes.is_valid(route, reduce_plan)
    return route


@pytest.mark.parametrize(
    ("offer", "plan"),
    [
        pytest.param(READY, GroupPlan(256, HOSTS, is_ready=True), id="ready"),
        pytest.param(READY._replace(state="connecting", items=ITEMS), GroupPlan(256, HOSTS, ITEMS), id="connecting"),
        pytest.param(GroupOffer("cpu", "a"), GroupPlan(512, HOSTS), id="restarted"),
        pytest.param(READY._replace(number=257), GroupPlan(512, HOSTS), id="in another group"),
        pytest.param(READY._replace(state="unavailable"), None, id="backoff"),
        pytest.param(READY._replace(device="cuda"), None, id="another backend"),
        pytest.param(None, None, id="without the option"),
    ],
)
def test_the_plan_follows_from_the_offers(offer: GroupOffer | None, plan: GroupPlan | None) -> None:
    route = route_for(READY, offer)
    assert route.group == plan
    assert routes.role_of(0, route, REDUCE_PLAN) == ("group" if offer == READY else "vector")


def test_a_group_that_has_lost_a_member_is_replaced() -> None:
    assert route_for(*[READY._replace(size=3)] * 2).group == GroupPlan(512, HOSTS)


def test_one_host_a_slow_link_and_a_peer_without_rows_use_no_group() -> None:
    assert route_for(READY, READY, num_hosts=1).group is None
    assert route_for(READY, READY, reduce_plan=REDUCE_PLAN._replace(wire="int8")).group is None
    assert route_for(READY, READY, reduce_plan=REDUCE_PLAN._replace(receivers=(2,))).group is None
