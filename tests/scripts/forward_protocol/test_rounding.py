"""Gradients travel with 8 bits only on a link that is slow itself."""

import pytest

from grapevine.scripts.forward.protocol.encoding import Message
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.leader import Leader, LeaderOptions
from grapevine.scripts.forward.protocol.messages import CallCost, NewEntry, PeerStatus, ProbeRequest, ShardReport
from grapevine.scripts.forward.protocol.probing import PROBE_BYTES

SIZE = 25_000_000


@pytest.mark.parametrize(
    ("host", "rate", "delay", "busy", "rounds"),
    [
        pytest.param(1, 110e6, 0.0, 0.0, True, id="1 Gbit/s"),
        pytest.param(1, 12e6, 0.0, 0.02, True, id="100 Mbit/s and busy cores"),
        pytest.param(1, 1e9, 0.0, 0.02, False, id="busy cores"),
        pytest.param(1, 1e9, 0.05, 0.0, False, id="a long fast link"),
        pytest.param(0, 10e6, 0.0, 0.0, False, id="one host"),
    ],
)
def test_only_a_slow_link_gets_8_bits(host: int, rate: float, delay: float, busy: float, rounds: bool) -> None:
    sent, now, waited = list[Message](), 0.0, 0.0
    leader, cost = (
        Leader(0, LeaderOptions(), lambda _, message: sent.append(message)),
        CallCost(64, 1, 1.0, 3.0, gradient_bytes=4 * SIZE),
    )
    statuses = {slot: PeerStatus((5, 0), host=slot * host, costs={1: cost}) for slot in (0, 1)}
    leader.make_plan(statuses, now)
    for request in (each for each in sent if isinstance(each, ProbeRequest)):
        waited += busy * request.is_large
        now += delay + (PROBE_BYTES / rate + busy) * request.is_large
        leader.probe(1, waited, now)
    assert now < 1
    for slot in statuses:
        leader.add(
            slot, ShardReport((5, 1), "sum", Fingerprint(), 1, {0: 32, 1: 32}, (slot,), SIZE, may_quantize=True), now
        )
    leader.proceed(statuses, now)
    assert {"int8" in each.reduce_plan for each in sent if isinstance(each, NewEntry) and each.reduce_plan} == {rounds}
