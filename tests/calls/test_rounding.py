"""Gradients travel with 8 bits only on a link that is slow itself."""

from __future__ import annotations

import random

import pytest

from grapevine.calls.fingerprints import Fingerprint
from grapevine.calls.leader import Leader, Options
from grapevine.calls.messages import Cost, Measure, Message, Result, Shards, Status
from grapevine.calls.probing import PROBE_BYTES

SIZE = 25_000_000


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("busy", [0.0, 0.8], ids=["idle cores", "busy cores"])
@pytest.mark.parametrize(
    ("host", "rate", "delay", "rounds"),
    [(1, 110e6, 0.0, True), (1, 1e6, 0.0, True), (1, 1e9, 0.0, False), (1, 1e9, 0.01, False), (0, 10e6, 0.0, False)],
    ids=["1 Gbit/s", "8 Mbit/s", "a fast link", "a long fast link", "one host"],
)
def test_only_a_slow_link_gets_8_bits(
    host: int, rate: float, delay: float, rounds: bool, busy: float, seed: int
) -> None:
    sent, now, chance = list[Message](), 0.0, random.Random(seed)
    leader, cost = (
        Leader(0, Options(), lambda _, message: sent.append(message)),
        Cost(64, 1, 1.0, 3.0, gradient_bytes=4 * SIZE),
    )
    statuses = {slot: Status((5, 0), host=slot * host, costs={1: cost}) for slot in (0, 1)}
    leader.make_plan(statuses, now)
    for request in (each for each in sent if isinstance(each, Measure)):
        now += delay + PROBE_BYTES * request.is_large / rate + (chance.random() < busy) * chance.uniform(0.004, 0.02)
        leader.probe(1, now)
    assert now < 3
    for slot in statuses:
        leader.add(slot, Shards((5, 1), "sum", Fingerprint(), 1, {0: 32, 1: 32}, (slot,), SIZE, may_round=True), now)
    leader.proceed(statuses, now)
    assert {"int8" in each.close for each in sent if isinstance(each, Result) and each.close} == {rounds}
