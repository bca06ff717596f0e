"""Tests that machines behind slow links make no training slower, in virtual time."""

import random

import pytest
import torch

from grapevine.shared_batch.leader import Leader
from grapevine.shared_batch.leading.holds import MAX_HOLD_SECONDS
from grapevine.shared_batch.messages import Join, Origin, Probe
from grapevine.shared_batch.probing import NUM_PROBES
from grapevine.shared_batch.rules import Rules
from tests.nightly import nightly_except
from tests.shared_batch.cluster import BATCH, Cluster
from tests.shared_batch.test_steps import gradient_of

#: A step takes 0.5 s alone, and a gradient at least 2 s on a link of 100 Mbit/s.
SECONDS, SIZE, RATE = 0.5 / BATCH, 25_000_000, 12.5e6


@pytest.mark.slow
@pytest.mark.parametrize("fastest", [0, 2])
def test_the_fastest_machine_trains_alone_without_a_single_exchange(fastest: int) -> None:
    speeds = [SECONDS if slot == fastest else 2 * SECONDS for slot in range(4)]
    cluster = Cluster(speeds, num_steps=400, exchange_seconds=3.0, num_elements=SIZE)
    cluster.rates = dict.fromkeys(range(4), RATE)
    cluster.run(until=400)
    cluster.check()
    assert cluster.num_sums == 0
    assert cluster.now < 400 * 0.5 + 1.0
    assert all(torch.equal(machine.x, cluster.machines[fastest].x) for machine in cluster.machines.values())
    assert cluster.machines[fastest].steps.share.link_seconds == pytest.approx([2.0] * 3, rel=0.7)


@pytest.mark.slow
def test_a_machine_that_joins_over_a_slow_link_rests_until_its_link_is_faster() -> None:
    cluster = Cluster([SECONDS] * 2, num_steps=1000, exchange_seconds=0.01, num_elements=SIZE)
    cluster.run(until=10)
    cluster.rates[2] = RATE
    late = cluster.add(2, SECONDS)
    cluster.run(until=100)
    assert late.samples == 0
    assert cluster.machines[0].step > 0.9 * 100 / 0.26
    cluster.rates.clear()
    cluster.run(until=400)
    cluster.check()
    assert cluster.is_over
    assert late.samples > 0.1 * 1000 * BATCH


@pytest.mark.slow
def test_a_much_faster_machine_behind_a_slow_link_takes_over() -> None:
    cluster = Cluster([SECONDS], num_steps=4000, exchange_seconds=3.0, num_elements=SIZE)
    cluster.rates = {0: RATE, 1: RATE}
    cluster.run(until=10)
    fast = cluster.add(1, SECONDS / 10)
    cluster.run(until=1000)
    cluster.check()
    assert cluster.is_over
    assert fast.samples > 0.95 * 4000 * BATCH


@pytest.mark.parametrize(("rate", "wire"), [(RATE, "int8"), (10 * RATE, "fp32")])
def test_the_first_exchange_on_a_slow_link_has_8_bits(rate: float, wire: str) -> None:
    leader, useless = Leader(0, 1, Origin(), 0.0, 2), torch.zeros(1000)
    for number in range(NUM_PROBES):
        leader.probe(1, Probe(NUM_PROBES - 1 - number, useless), number * useless.nbytes / rate)
    for slot in (0, 1):
        leader.join(slot, Join(Origin(), whole_seconds=30.0, num_elements=SIZE), 1.0)
    assert leader.roster.peers.keys() == {0, 1}
    assert leader.planner.wire.format(SIZE) == wire


@pytest.mark.slow
@pytest.mark.parametrize("seed", nightly_except(range(15), *range(4)))
def test_after_random_faults_all_machines_end_with_the_same_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.shared_batch.probing.PROBE_ELEMENTS", 1 << 10)
    draw = random.Random(seed)
    count = draw.choice((2, 3, 4))
    speeds = [SECONDS * draw.choice((0.2, 1, 1, 2)) for _ in range(count)]
    cluster = Cluster(
        speeds, 400, seed, draw.choice((1e-3, 0.02, 0.1)), draw.random() < 0.6, draw.choice((0.01, 0.3)), SIZE
    )
    cluster.rates = {slot: RATE for slot in range(count) if draw.random() < 0.6}
    while cluster.now < 15:
        cluster.run(until=cluster.now + draw.uniform(0.01, draw.choice((0.3, 6))))
        slot = draw.randrange(count)
        match draw.choice(("kill", "pause", "cut", "restart", "rate")):
            case "kill" if sum(not machine.is_dead for machine in cluster.machines.values()) > 1:
                cluster.kill(slot)
            case "pause":
                cluster.pause(slot, draw.uniform(0.1, 4))
            case "cut":
                cluster.disconnect(slot, (slot + 1) % count, draw.uniform(0.1, 4))
            case "restart" if cluster.machines[slot].is_dead:
                cluster.add(slot, SECONDS * draw.choice((0.2, 1, 2)))
            case "rate" if cluster.rates.pop(slot, None) is None:
                cluster.rates[slot] = RATE
        if cluster.is_over:
            break
    cluster.run(until=1000)
    assert cluster.is_over
    first, *others = (machine for machine in cluster.machines.values() if not machine.is_dead)
    assert not any(machine.has_failed for machine in (first, *others))
    assert all(torch.equal(machine.x, first.x) for machine in others)


def test_a_paused_machine_gets_the_events_of_its_links_in_their_order() -> None:
    cluster = Cluster([SECONDS] * 2, num_steps=100)
    cluster.pause(0, 1.0)
    cluster.kill(1)
    cluster.pause(0, 2.0)
    cluster.add(1, SECONDS)
    cluster.run(until=3)
    assert cluster.machines[0].steps.links == {1}


def test_a_resting_machine_that_is_cut_off_at_the_end_copies_the_final_model() -> None:
    cluster = Cluster([SECONDS] * 2, num_steps=20, exchange_seconds=3.0, num_elements=SIZE)
    cluster.rates = dict.fromkeys(range(2), RATE)
    cluster.run(until=9)
    cluster.disconnect(0, 1, 3.0)
    cluster.run(until=100)
    assert [machine.step for machine in cluster.machines.values()] == [20, 20]


def test_a_machine_that_is_sent_away_does_not_change_the_format_of_the_others() -> None:
    cluster = Cluster([SECONDS] * 2, num_steps=100, exchange_seconds=0.01, num_elements=SIZE)
    cluster.run(until=5)
    cluster.rates[2] = RATE
    cluster.add(2, SECONDS)
    cluster.run(until=10)
    leader = cluster.machines[0].steps._roles.leading
    assert leader is not None
    assert (list(leader.roster.resting.too_far), leader.planner.wire.format(SIZE)) == ([2], "fp32")


@pytest.mark.slow
def test_the_others_go_on_if_the_machine_that_should_take_over_is_lost() -> None:
    for milliseconds in range(10, 400, 30):
        cluster = Cluster(
            [2 * SECONDS, 2 * SECONDS, SECONDS], 10, latency=0.05, exchange_seconds=3.0, num_elements=SIZE
        )
        cluster.rates = dict.fromkeys(range(3), RATE)
        cluster.run(until=milliseconds / 1000)
        cluster.kill(2)
        cluster.run(until=200)
        assert [cluster.machines[slot].step for slot in (0, 1)] == [10, 10], milliseconds


def test_a_machine_can_not_stop_the_steps_for_long_with_the_size_that_it_names() -> None:
    origin = Origin(5, 1, 0)
    leader = Leader(0, 1, origin, 0.0, rules=Rules(can_rest=False))
    leader.join(0, Join(origin), 0.0)
    for number in range(NUM_PROBES):
        leader.probe(1, Probe(NUM_PROBES - 1 - number, None), float(number))
    leader.join(1, Join(None, waits=True, num_elements=1 << 50), 20.0)
    for step in (5, 6):
        leader.add(0, gradient_of(step), 20.0)
    assert leader.origin.step == 6
    leader.tick(20.0 + MAX_HOLD_SECONDS)
    assert leader.origin.step == 7
