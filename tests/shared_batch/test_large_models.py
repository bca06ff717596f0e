"""Tests the deadlines of loader sharding with steps of a minute, and with states that take hours to copy."""

import torch

from grapevine.allreduce.contribution import AllReduceResult
from grapevine.shared_batch.events import Copy
from grapevine.shared_batch.leader import Leader
from grapevine.shared_batch.leading.holds import HOLD_SECONDS, MAX_HOLD_SECONDS
from grapevine.shared_batch.loop import Loop
from grapevine.shared_batch.messages import Beat, Done, Hello, Join, Origin, Welcome
from grapevine.shared_batch.replica import Replica
from grapevine.shared_batch.rules import Rules
from grapevine.shared_batch.steps import Steps
from tests.shared_batch.test_steps import gradient_of


def leader_of(num_peers: int) -> Leader:
    leader = Leader(0, 1, Origin(), 0.0, num_peers, rules=Rules(can_rest=False))
    for slot in range(num_peers):
        leader.join(slot, Join(Origin()), 0.0)
    return leader


def test_long_steps_wait_for_peers_that_are_a_little_slower() -> None:
    leader, began = leader_of(3), 0.0
    for step in range(12):
        for slot, seconds in enumerate((60.0, 65.0, 70.0 if step else 130.0)):
            leader.tick(began + seconds)
            assert leader.origin.step == step
            leader.add(slot, gradient_of(step)._replace(seconds=seconds), began + seconds)
        began += seconds
    assert leader.origin.step == 12


def test_a_step_waits_for_a_copy_only_as_long_as_it_goes_on() -> None:
    steps, now = Steps(0, rules=Rules(can_rest=False)), 0.0
    steps.begin(now, "", Origin())
    steps.link_up(1, now)
    steps.receive(1, Join(None, waits=True), now)
    for step in range(2):
        steps.add(gradient_of(step), now)
    while now < 4 * MAX_HOLD_SECONDS:
        steps.receive(1, Beat(is_copying=True), now)
        steps.tick(now := now + HOLD_SECONDS / 2)
    assert steps.num_steps == 1
    steps.receive(1, Beat(), now)
    steps.tick(now + HOLD_SECONDS / 2)
    assert steps.num_steps == 2


def test_a_peer_whose_copy_holds_a_step_sends_heartbeats() -> None:
    steps = Steps(1, rules=Rules(stragglers="redo"))
    steps.link_up(0, 0.0)
    steps.receive(0, Hello(1, 0, 5), 0.0)
    steps.begin(0.0)
    steps._replica.lag_behind(needs_hold=True)
    steps.receive(0, Welcome(Origin(5, 1, 0), 0, leader_of(1).planner.plan), 0.0)
    assert isinstance(steps.events[-1], Copy)
    steps.tick(1.0)
    assert steps.outbox[-1] == (0, Beat(is_copying=True))
    steps.copied(True, 2.0)
    assert steps.next_at() is None


def test_a_peer_that_misses_one_step_of_a_large_model_needs_no_copy() -> None:
    replica = Replica(Loop(Rules(), lambda event: None))
    replica.enter()
    gradient = torch.empty(3_000_000_000, device="meta")
    done = Done(Origin(), Origin(1), AllReduceResult(1.0, 1, True, ""), None, (), gradient, 0, "")
    replica.keep(done)
    assert replica.is_member
    replica.keep(done)
    assert not replica.is_member
