"""Gradients travel with 8 bits only on a link that is slow itself."""

from __future__ import annotations

import pytest

from grapevine.calls.fingerprints import Fingerprint
from grapevine.calls.leader import Leader, Options
from grapevine.calls.messages import Cost, Message, Probe, Result, Shards, Status
from grapevine.sharing.planning import NUM_PROBES

SIZE = 25_000_000
SLOW_SUMS = Cost(64, 1, 1.0, 1.0, 1.0, 3.0, 2.0, 0.0, 4.0 * SIZE, sum_rate=100e6)


@pytest.mark.parametrize(
    ("host", "probed", "rounds"),
    [(1, 110e6, True), (1, 1e9, False), (0, 10e6, False)],
    ids=["a slow link", "busy cores", "one host"],
)
def test_slow_sums_are_only_rounded_if_the_probes_of_a_link_are_slow(host: int, probed: float, rounds: bool) -> None:
    sent: list[Message] = []
    leader = Leader(0, Options(), lambda _, message: sent.append(message))
    statuses = {slot: Status((5, 0), host=slot * host, costs={1: SLOW_SUMS}) for slot in (0, 1)}
    for number in range(NUM_PROBES):
        leader.probe(1, Probe(NUM_PROBES - 1 - number, bytes(10_000)), number * 10_000 / probed)
    leader.make_plan(statuses, 1.0)
    for slot in statuses:
        leader.add(slot, Shards((5, 1), "sum", Fingerprint(), 1, {0: 32, 1: 32}, (slot,), SIZE, may_round=True), 1.0)
    leader.proceed(statuses, 1.0)
    assert {"int8" in each.close for each in sent if isinstance(each, Result) and each.close} == {rounds}
