"""Steady followers talk only to their leader, and still know each other when it is lost."""

import pytest

from tests.scripts.forward_protocol.schedule import Fault, Schedule, check, prepare
from tests.scripts.forward_protocol.script import Job
from tests.scripts.forward_protocol.simulation import control_messages


@pytest.mark.slow
@pytest.mark.parametrize(("machines", "partners"), [(3, 2), (12, 1)], ids=["with a lease", "too many for a lease"])
def test_a_follower_has_few_messages_besides_its_shards_and_results(machines: int, partners: int) -> None:
    assert 0 <= control_messages(machines) - 4 * partners < 2


@pytest.mark.parametrize("kind", ["kill", "pause"])
@pytest.mark.slow
def test_followers_do_not_lose_each_other_with_their_leader(kind: str) -> None:
    simulation = prepare(Schedule(Job(steps=60), (1.0,) * 4, (Fault(2.0, kind, 0, 3.0),)))
    known: list[set[int]] = []
    for tick in range(100, 400):
        simulation.at(tick / 100, lambda: known.append({*simulation.running[3].member.peers.live(simulation.now)}))
    simulation.run(30)
    assert (known[0], known[-1], set.intersection(*known)) == ({0, 1, 2}, {1, 2}, {1, 2})
    check(simulation, simulation.processes[3])
