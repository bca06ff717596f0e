"""Tests the steps that several machines make together, in virtual time."""

from typing import get_args

import pytest
import torch

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.allreduce.decision import AllReducePlan
from grapevine.balancing.shards import assign_shards
from grapevine.balancing.silence import SILENT_SECONDS
from grapevine.shared_batch.events import Copy, Donate, Ended, Load, Result, Transfer
from grapevine.shared_batch.leader import Leader
from grapevine.shared_batch.leading.open_step import HAVE_SECONDS
from grapevine.shared_batch.messages import (
    Complete,
    Done,
    End,
    Gradient,
    Have,
    Hello,
    Join,
    NeedModel,
    Origin,
    Plan,
    Rest,
    Wake,
    Welcome,
)
from grapevine.shared_batch.rules import Rules, Stragglers
from grapevine.shared_batch.steps import Steps
from tests.nightly import nightly_except
from tests.shared_batch.cluster import BATCH, Cluster

SECONDS = 0.002


def gradient_of(step: int) -> Gradient:
    """Return the gradient of a machine for this step."""
    return Gradient(step, Contribution("model", 1.0, 1, True, ""), 0.1, 1.0, 0, 3, torch.ones(3))


@pytest.mark.slow
@pytest.mark.parametrize("num_machines", [1, 2, 4, 8])
def test_equal_machines_make_the_same_steps_in_a_fraction_of_the_time(num_machines: int) -> None:
    cluster = Cluster([SECONDS] * num_machines, num_steps=100)
    cluster.run(until=60)
    assert cluster.is_over
    cluster.check()
    assert all(machine.step == 100 for machine in cluster.machines.values())
    assert cluster.now < 1.1 * 100 * BATCH * SECONDS / num_machines + 0.1


@pytest.mark.slow
def test_a_machine_ten_times_slower_gets_a_smaller_part() -> None:
    cluster = Cluster([SECONDS, SECONDS, SECONDS, 10 * SECONDS], num_steps=200)
    cluster.run(until=60)
    cluster.check()
    assert cluster.now < 200 * BATCH * SECONDS / 3.1 / 0.85
    shares = [machine.samples / (200 * BATCH) for machine in cluster.machines.values()]
    assert sum(shares) > 0.97  # hardly any sample was dropped
    assert 0.02 < shares[3] < 0.06


@pytest.mark.slow
@pytest.mark.parametrize("slow", [0, 7], ids=["leader", "follower"])
@pytest.mark.parametrize("factor", nightly_except([2, 4, 6, 8, 12, 16, 24], 2, 8, 24))
def test_a_slow_machine_does_not_make_the_steps_longer_than_they_are_without_it(slow: int, factor: int) -> None:
    """With 17 machines, a part has only a few samples, so one more makes a difference."""
    speeds = [0.01] * 17
    speeds[slow] *= factor
    cluster = Cluster(speeds, num_steps=60)
    cluster.min_samples = 0
    cluster.run(until=100)
    cluster.check()
    measuring = (4 + 1) * 0.01 * factor  # an equal part, and then at least one sample
    assert cluster.now < measuring + 59 * 4 * 0.01 * 1.05


@pytest.mark.slow
def test_machines_whose_best_part_is_one_sample_do_not_rest() -> None:
    cluster = Cluster([0.01] + [0.025] * 62, num_steps=30)
    cluster.run(until=100)
    assert min(machine.samples for machine in cluster.machines.values()) == 30


@pytest.mark.parametrize("min_samples", [1, 2])
def test_a_machine_with_a_slow_first_step_soon_gets_its_part(min_samples: int) -> None:
    cluster = Cluster([0.02] * 4, num_steps=30, min_samples=min_samples)
    cluster.machines[3].seconds *= 30
    cluster.run(until=0.02)
    cluster.machines[3].seconds /= 30
    cluster.run(until=100)
    assert cluster.machines[3].samples > 25 * BATCH / 4
    assert sum(cluster.weights.values()) == 30 * BATCH


@pytest.mark.parametrize(("samples", "seconds"), [(1e303, 0.0), (1.0, 1e308)])
def test_the_leader_divides_batches_whatever_speed_a_machine_reports(samples: float, seconds: float) -> None:
    leader = Leader(0, 1, Origin(), 0.0, 2)
    for slot in (0, 1):
        leader.join(slot, Join(Origin()), 0.0)
    gradient = gradient_of(0)._replace(about=Contribution("model", 1.0, 1, True, "", batch_size=BATCH))
    leader.add(0, gradient, 0.1)
    leader.add(1, gradient._replace(samples=samples, seconds=seconds), 0.1)
    assert leader.planner.plan is not None
    assert sorted(part.size * BATCH for part in leader.planner.plan.parts.values()) == [1, BATCH - 1]


def test_a_step_has_the_learning_rate_of_the_script_that_has_missed_the_fewest_steps() -> None:
    origin = Origin(50, 1, 0)
    leader = Leader(0, 1, origin, 0.0)
    for slot in range(3):
        leader.join(slot, Join(origin), 0.0)
    for slot, num_made in enumerate((3, 50, 20)):
        about = Contribution("model", 1.0, 1, True, f"rate {num_made}", num_made=num_made)
        leader.add(slot, gradient_of(50)._replace(about=about), 0.1)
    assert leader.history.last is not None
    assert leader.history.last.sum.settings == "rate 50"


def test_a_machine_that_was_too_slow_for_a_single_sample_is_measured_again() -> None:
    origin = Origin(0, 1, 0)
    leader = Leader(0, 1, origin, 0.0, 2, rules=Rules(can_rest=False))
    for slot in (0, 1):
        leader.join(slot, Join(origin), 0.0)
    sizes = []
    for step in range(250):
        assert leader.planner.plan is not None
        part = leader.planner.plan.parts[1].of(BATCH)
        sizes.append(part.stop - part.start)
        seconds = 10.0 if step < 20 else 0.001  # for a sample of machine 1
        for slot, samples in ((0, BATCH - sizes[-1]), (1, sizes[-1])):
            about = Contribution("model", samples, 1, True, "", batch_size=BATCH)
            took = samples * (seconds if slot else 0.001)
            leader.add(slot, Gradient(step, about, took, samples, 0, 3, torch.ones(3)), 0.1 * step)
    assert sizes[1:150] == [1] + 148 * [0]
    assert sizes[-1] == BATCH // 2


@pytest.mark.slow
def test_short_steps_are_made_by_one_machine_and_the_others_get_its_model() -> None:
    """A step takes 1.3 ms alone, and a message 5 ms."""
    seconds = 2e-5
    cluster = Cluster([seconds, seconds, seconds], num_steps=5_000, latency=5e-3)
    cluster.run(until=100)
    assert cluster.is_over
    cluster.check()
    assert {machine.step for machine in cluster.machines.values()} == {5_000}
    assert cluster.now < 1.25 * 5_000 * BATCH * seconds + 1.0


@pytest.mark.slow
def test_the_fastest_machine_trains_alone_if_the_steps_are_short() -> None:
    cluster = Cluster([1e-4, 1e-4, 2e-5], num_steps=5_000, latency=5e-3)
    cluster.run(until=100)
    assert cluster.is_over
    cluster.check()
    assert cluster.machines[2].samples > 0.8 * 5_000 * BATCH


@pytest.mark.slow
def test_resting_machines_continue_if_the_only_working_one_is_lost() -> None:
    cluster = Cluster([2e-5] * 3, num_steps=5_000, latency=5e-3)
    cluster.run(until=4)
    cluster.kill(0)
    cluster.run(until=100)
    assert cluster.is_over
    cluster.check()


@pytest.mark.slow
@pytest.mark.parametrize("paused", [0, 3])
def test_a_paused_machine_costs_the_others_little_and_makes_the_same_steps(paused: int) -> None:
    cluster = Cluster([SECONDS] * 4, num_steps=400)
    cluster.run(until=2)
    cluster.pause(paused, 5.0)
    cluster.run(until=60)
    cluster.check()
    assert cluster.is_over
    # 4 machines need 12.8 s. While one is paused for 5 s, the others do three quarters of the work.
    assert cluster.now < 400 * BATCH * SECONDS / 4 + 5 / 4 + 0.8


def test_the_leader_is_not_lost_while_its_messages_wait_behind_a_large_vector() -> None:
    cluster = Cluster([0.5] * 4, num_steps=10, exchange_seconds=3.0, can_rest=False)
    cluster.run(until=200)
    cluster.check()
    assert [(machine.step, machine.steps.term) for machine in cluster.machines.values()] == [(10, 1)] * 4
    assert cluster.now < 10 * (BATCH * 0.5 / 4 + 3.1)


def test_only_machines_that_begin_with_another_state_copy_that_of_the_leader() -> None:
    leader = Leader(0, 1, Origin(0, 111), 0.0, 3)
    for slot, digest in enumerate((111, 111, 222)):
        leader.join(slot, Join(Origin(0, digest)), 0.0)
    assert {slot: message.donor for slot, message in leader.outbox if isinstance(message, Welcome)} == {
        0: None,
        1: None,
        2: 0,
    }


@pytest.mark.slow
@pytest.mark.parametrize("killed", [0, 2])
def test_the_others_continue_without_a_killed_machine(killed: int) -> None:
    cluster = Cluster([SECONDS] * 4, num_steps=300)
    cluster.run(until=2)
    cluster.kill(killed)
    cluster.run(until=60)
    cluster.check()
    assert [machine.step for machine in cluster.machines.values() if not machine.is_dead] == [300] * 3


@pytest.mark.slow
def test_a_machine_that_joins_late_makes_the_same_steps() -> None:
    cluster = Cluster([SECONDS] * 3, num_steps=300)
    cluster.run(until=2)
    late = cluster.add(3, SECONDS)
    cluster.run(until=60)
    cluster.check()
    assert cluster.is_over
    assert late.step == 300
    assert late.samples > 0.15 * 300 * BATCH


# Each rule for stragglers gets small and large vectors, and machines that start together and one after the other.
@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "stragglers"),
    [
        pytest.param(
            seed, get_args(Stragglers)[seed // 4], marks=[] if seed in (0, 5, 7, 10) else [pytest.mark.nightly]
        )
        for seed in range(12)
    ],
)
def test_random_faults(seed: int, stragglers: Stragglers) -> None:
    """Whatever fails, all machines that train have the same model before each step, and the training ends."""
    exchange_seconds = 0.01 * (seed // 2 % 2)
    latency, together = 10 ** -(2 + seed % 3), seed % 2 == 0
    cluster = Cluster([SECONDS] * 4, 600, seed, latency, together, exchange_seconds, stragglers=stragglers)
    random = cluster.random
    while cluster.now < 12 and not cluster.is_over:
        cluster.run(until=cluster.now + random.uniform(0.05, 2.0))
        slot = random.randrange(4)
        match random.choice(("kill", "pause", "cut", "restart")):
            case "kill" if sum(not machine.is_dead for machine in cluster.machines.values()) > 2:
                cluster.kill(slot)
            case "pause":
                cluster.pause(slot, random.uniform(0.1, 4.0))
            case "cut":
                cluster.disconnect(slot, (slot + 1) % 4, random.uniform(0.1, 3.0))
            case "restart" if cluster.machines[slot].is_dead:
                cluster.add(slot, SECONDS * random.uniform(1, 4))
    cluster.run(until=cluster.now + 200)
    assert cluster.is_over
    cluster.check()


def test_a_machine_that_joins_while_the_loop_of_the_leader_trains_alone_copies_its_model() -> None:
    """The loop of machine 0 makes nine steps alone. Machine 1 joins meanwhile, and must get the model after the next step."""
    leader = Steps(0)
    leader.begin(0.0)
    leader.add(gradient_of(0), 0.1)
    assert leader.may_train_alone()
    leader.outbox.clear()
    leader.link_up(1, 0.2)
    leader.receive(1, Join(leader.origin), 0.2)
    leader.receive(1, gradient_of(1), 0.3)
    assert [type(message) for _, message in leader.outbox] == [Hello]
    leader.add(gradient_of(10), 0.4)
    assert leader.outbox[-1] == (1, Welcome(Origin(11, 1, 0), 0, leader.plan))
    assert not leader.may_train_alone()


def test_a_restarted_leader_sends_its_model_to_a_machine_with_one_from_before_the_restart() -> None:
    before, restarted = Steps(0), Steps(0)
    for leader, now in ((before, 0.0), (restarted, 5.0)):
        leader.begin(now)
        leader.add(gradient_of(0), now + 0.1)
    restarted.link_up(1, 5.2)
    restarted.receive(1, Join(before.origin), 5.2)
    restarted.add(gradient_of(1), 5.3)
    assert [message.donor for _, message in restarted.outbox if isinstance(message, Welcome)] == [0]


def test_a_step_does_not_wait_for_a_member_that_copies_the_state() -> None:
    leader = Leader(0, 1, Origin(), 0.0, 3)
    for slot in (0, 1, 2):
        leader.join(slot, Join(Origin()), 0.0)
    leader.join(2, Join(Origin(0, -1)), 0.1)
    for slot in (0, 1):
        leader.add(slot, gradient_of(0), 0.1)
    assert leader.outbox[-1] == (2, Welcome(leader.origin, 0, leader.planner.plan))


def test_a_machine_that_begins_after_the_end_copies_the_final_model() -> None:
    late = Steps(1)
    late.link_up(0, 0.0)
    late.receive(0, Hello(1, 0, 50), 0.0)
    late.receive(0, End(0, 0, 99), 0.1)
    late.begin(0.2)
    assert late.events == [Copy(0, None)]
    late.copied(True, 0.3)
    assert isinstance(late.events[-1], Load)


def test_a_further_process_of_a_machine_ends_without_the_final_model() -> None:
    """Nobody sees its output, and a copy of a large model takes long."""
    resting = Steps(1, rules=Rules(is_secondary=True))
    resting.link_up(0, 0.0)
    resting.receive(0, Hello(1, 0, 50), 0.0)
    resting.receive(0, End(0, 0, 99), 0.1)
    resting.outbox.clear()
    resting.begin(0.2)
    assert resting.events == [Ended(has_model=False)]
    assert resting.outbox == [(0, Complete())], "the other machine must not wait for this one"


def test_the_training_ends_while_a_machine_copies_the_model() -> None:
    """The machine must not end without the copy, and it must make the steps after it."""
    late = Steps(1)
    late.link_up(0, 0.0)
    late.receive(0, Hello(1, 0, 5), 0.0)
    late.begin(0.1)
    copied, final = Origin(6, 1, 0), Origin(7, 1, 0)
    late.receive(0, Welcome(copied, 0, None), 0.2)
    late.receive(0, Done(copied, final, AllReduceResult(1.0, 1, True, ""), None, (), torch.ones(3)), 0.3)
    late.receive(0, End(0, 0, 99), 0.4)
    assert late.events == [Copy(0, copied)]
    late.copied(True, 0.5)
    late.add(gradient_of(6), 0.6)
    assert [type(event) for event in late.events] == [Copy, Load, Result]
    late.add(gradient_of(7), 0.7)
    assert isinstance(late.events[-1], Ended)


def follower() -> Steps:
    """Return machine 1 before its first step. Machine 0 is its leader."""
    machine = Steps(1, min_peers=2, rules=Rules(stragglers="redo"))
    machine.link_up(0, 0.0)
    machine.receive(0, Hello(1, 0, 0), 0.0)
    machine.begin(0.0, origin=Origin())
    machine.receive(0, Welcome(Origin(), None, Plan(assign_shards({0: 1.0, 1: 1.0}), 0)), 0.0)
    machine.events.clear()
    return machine


def test_a_machine_waits_longer_for_a_leader_that_was_only_slow() -> None:
    machine = follower()
    machine.add(gradient_of(0), 0.0)
    assert machine.next_at() == SILENT_SECONDS
    machine.tick(SILENT_SECONDS)
    assert machine._roles.leader == 1
    machine.receive(0, Hello(3, 0, 5, is_answer=True), 1.0)
    machine.receive(0, Welcome(machine.origin or Origin(), None, None), 1.0)
    machine.add(gradient_of(1), 1.0)
    assert machine.next_at() == pytest.approx(1.0 + 2 * SILENT_SECONDS, abs=0.01)


def test_a_new_leader_does_not_wait_for_the_one_that_was_lost_in_the_first_step() -> None:
    machine = follower()
    machine.add(gradient_of(0), 0.1)
    machine.link_down(0, 0.2)
    assert [type(event) for event in machine.events] == [Result]


def test_a_late_machine_makes_the_last_step_although_its_vector_arrives_after_the_end() -> None:
    machine, close = follower(), AllReducePlan(0, 0, {0: 1.0}, (1,), (3, 0), "fp32")
    machine.receive(0, close, 0.1)
    machine.receive(0, Done(Origin(), Origin(1, 1, 0), AllReduceResult(1.0, 1, True, ""), None, (), None), 0.2)
    machine.receive(0, End(0, 0, 99), 0.3)
    machine.add(gradient_of(0), 0.4)
    machine.transferred(close, torch.ones(3), None, 0.5)
    assert tuple(map(type, machine.events)) == (Transfer, Result)


def test_a_machine_that_ends_first_stays_for_those_that_need_its_model() -> None:
    machine = follower()
    machine.end(0.1)
    assert machine.is_needed
    machine.receive(0, End(1, 0, 99), 0.2)
    machine.receive(0, Complete(), 0.3)
    assert not machine.is_needed


def test_a_step_ends_without_a_machine_that_is_paused_after_it_has_sent_its_vector() -> None:
    leader = Leader(0, 1, Origin(), 0.0, 2)
    for slot in (0, 1):
        leader.join(slot, Join(Origin()), 0.0)
    for slot in (0, 1):
        leader.add(slot, gradient_of(0)._replace(vector=None), 0.1)
    close = leader.outbox[-1][1]
    assert isinstance(close, AllReducePlan)
    leader.have(0, Have(0, close.attempt, None), 0.2)
    assert leader.origin.step == 0
    leader.tick(0.2 + HAVE_SECONDS)
    assert leader.origin.step == 1


def test_a_step_without_samples_waits_for_a_late_machine() -> None:
    leader = Leader(0, 1, Origin(), 0.0, 2)
    for slot in (0, 1):
        leader.join(slot, Join(Origin()), 0.0)
    leader.roster.peers[1].is_awaited = False
    empty = gradient_of(0)
    leader.add(0, empty._replace(about=empty.about._replace(weight=0.0), samples=0.0), 0.1)
    leader.add(1, gradient_of(0), 0.2)
    assert leader.history.last is not None
    assert (leader.origin.step, leader.history.last.sum.weight) == (1, 1.0)


def test_the_machines_exchange_their_vectors_if_only_some_have_sent_them_to_the_leader() -> None:
    leader = Leader(0, 1, Origin(), 0.0, 2)
    for slot in (0, 1):
        leader.join(slot, Join(Origin()), 0.0)
    leader.add(0, gradient_of(0), 0.1)
    leader.add(1, gradient_of(0)._replace(vector=None), 0.1)
    assert isinstance(leader.outbox[-1][1], AllReducePlan)


def test_a_machine_keeps_the_final_model_if_the_leader_leaves_during_its_evaluation() -> None:
    machine, origin = Steps(1), Origin(5, 1, 0)
    machine.link_up(0, 0.0)
    machine.receive(0, Hello(1, 0, 5), 0.0)
    machine.begin(0.0, origin=origin)
    machine.receive(0, Welcome(origin, None, None), 0.1)
    machine.receive(0, End(0, 0, 99), 0.2)
    machine.link_down(0, 0.3)
    machine.add(gradient_of(5), 0.4)
    assert machine.events[-1] == Ended(has_model=True)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_if_two_loops_train_different_parameters_the_one_that_has_missed_steps_copies_the_state(
    order: tuple[int, int],
) -> None:
    origin = Origin(50, 1, 0)
    leader = Leader(0, 1, origin, 0.0)
    for slot in order:
        leader.join(slot, Join(origin), 0.0)
    for slot in order:
        about = Contribution(f"0-{slot}", 1.0, 1, True, "", num_made=(50, 3)[slot])
        leader.add(slot, gradient_of(50)._replace(about=about), 0.1)
    assert (list(leader.roster.peers), leader.origin.step) == ([0], 51)


def test_a_machine_whose_copy_fails_at_the_end_asks_for_the_final_model() -> None:
    late = Steps(2)
    for other in (0, 1):
        late.link_up(other, 0.0)
    late.receive(0, Hello(1, 0, 5), 0.0)
    late.begin(0.0)
    late.receive(0, Welcome(Origin(5, 1, 0), 1, None), 0.1)
    late.receive(0, End(0, 0, 5), 0.2)
    late.link_down(1, 0.3)
    assert late.events[-1] == Copy(0, None)


def test_a_late_loop_that_trains_other_parameters_gets_a_state_and_not_the_sum() -> None:
    machine, origin = Steps(1), Origin(5, 1, 0)
    machine.link_up(0, 0.0)
    machine.receive(0, Hello(1, 0, 5), 0.0)
    machine.begin(0.0, origin=origin)
    machine.receive(0, Welcome(origin, None, None), 0.1)
    machine.receive(
        0, Done(origin, Origin(6, 1, 0), AllReduceResult(1.0, 1, True, ""), None, (), torch.ones(7), kind="other"), 0.2
    )
    machine.add(gradient_of(5), 0.3)
    assert not any(isinstance(event, Result) for event in machine.events)
    assert machine.outbox[-1] == (0, Join(origin, "model", waits=True))


def test_the_others_wait_once_for_a_machine_whose_small_batches_are_too_slow_to_catch_up() -> None:
    cluster = Cluster([SECONDS], num_steps=100, can_rest=False)
    cluster.min_samples, cluster.copy_seconds = BATCH, 0.4
    cluster.run(until=1)
    late = cluster.add(1, SECONDS)
    cluster.run(until=60)
    cluster.check()
    assert cluster.num_copies == 2
    assert late.samples > 15 * BATCH


@pytest.mark.slow
@pytest.mark.parametrize("paused_at", [3.0, 4.0, 5.0, 6.0, 7.0])
@pytest.mark.parametrize("num_machines", [2, 3])
def test_a_machine_that_was_paused_for_a_few_long_steps_takes_part_again_at_once(
    paused_at: float, num_machines: int
) -> None:
    def duration(pause: float) -> float:
        cluster = Cluster([0.005 * num_machines] * num_machines, num_steps=80)
        cluster.run(until=paused_at)
        cluster.pause(num_machines - 1, pause)
        cluster.run(until=100)
        cluster.check()
        return cluster.now

    recomputing = 0.005 * BATCH  # the leader first waits as long as the missing shard would take
    assert duration(3.0) - duration(0.0) < 3.0 / num_machines + recomputing + 0.7


def short_join(seconds: float, *, is_secondary: bool, size: int = 3) -> Join:
    return Join(Origin(), whole_seconds=seconds, is_secondary=is_secondary, num_elements=size)


@pytest.mark.parametrize(("seconds", "size", "rests"), [(0.002, 3, True), (0.01, 3, False), (0.002, 0, False)])
def test_further_processes_rest_from_the_start_if_the_steps_are_short(seconds: float, size: int, rests: bool) -> None:
    """The first step waits for them all the same, because until they join, they may move or read the results of the first process."""
    leader = Leader(0, 1, Origin(), 0.0, 2, rules=Rules(short_seconds=0.005))
    leader.join(0, short_join(0.02, is_secondary=False, size=size), 0.0)
    leader.roster.resting.add({1})
    leader.tick(0.1)
    assert not leader.roster.peers
    leader.join(1, short_join(seconds, is_secondary=True, size=size), 0.2)
    assert list(leader.roster.peers) == ([0] if rests else [0, 1])
    assert isinstance(dict(leader.outbox)[1], Rest if rests else Welcome)


@pytest.mark.slow
@pytest.mark.parametrize(
    "slow", [pytest.param(0.03, marks=pytest.mark.nightly), 0.045, pytest.param(0.1, marks=pytest.mark.nightly)]
)
def test_a_machine_that_is_too_slow_for_one_sample_does_not_stop_the_others_again_and_again(slow: float) -> None:
    cluster = Cluster([0.001] * 3 + [slow], num_steps=1500)
    cluster.copy_seconds, cluster.min_samples = 0.5, 0  # an empty shard of a task takes no time
    cluster.run(until=200)
    cluster.check()
    assert cluster.is_over
    assert cluster.now < 1.1 * 1500 * 0.022 + 2


def test_a_process_that_rests_because_of_short_steps_takes_part_when_they_are_longer() -> None:
    leader, now = Leader(0, 1, Origin(), 0.0, rules=Rules(short_seconds=0.005)), 0.0
    leader.join(0, short_join(0.002, is_secondary=False), now)
    leader.join(1, short_join(0.002, is_secondary=True), now)
    for seconds, until, takes_part in ((0.001, 20.0, False), (0.1, 24.0, True)):
        num_woken = 0
        while now < until and 1 not in leader.roster.peers:
            now += 0.3  # the loop reports its steps alone together
            leader.come_back(round(0.3 / seconds) - 1)
            leader.outbox.clear()
            leader.add(0, gradient_of(leader.origin.step)._replace(seconds=seconds), now)
            if any(isinstance(message, Wake) for _, message in leader.outbox):
                num_woken += 1
                leader.join(1, short_join(0.002, is_secondary=True), now)
        assert (num_woken, 1 in leader.roster.peers) == (1, takes_part)


@pytest.mark.slow
@pytest.mark.parametrize("factor", [2, 4, 10])
def test_a_machine_that_becomes_slower_soon_gets_a_smaller_part(factor: int) -> None:
    cluster = Cluster([SECONDS] * 2, num_steps=200)
    cluster.run(until=3)
    cluster.machines[1].seconds *= factor
    cluster.run(until=100)
    cluster.check()
    assert 200 * BATCH - sum(cluster.weights.values()) <= 3 * BATCH


@pytest.mark.slow
def test_a_script_that_is_too_slow_for_one_sample_loses_no_samples_and_returns_when_it_is_faster() -> None:
    cluster = Cluster([SECONDS, 100 * SECONDS], num_steps=1200, stragglers="wait")
    cluster.run(until=70)
    slow = cluster.machines[1]
    before, slow.seconds = slow.samples, SECONDS
    cluster.run(until=300)
    cluster.check()
    assert before <= BATCH // 2 + 1  # its first two parts
    assert slow.samples > 200 * BATCH // 2
    assert sum(cluster.weights.values()) == 1200 * BATCH


@pytest.mark.slow
@pytest.mark.parametrize(("slowness", "is_secondary"), [((1, 3), False), ((10, 1), True)])
def test_no_machine_rests_for_an_attempt_that_can_not_be_faster(slowness: tuple[int, int], is_secondary: bool) -> None:
    cluster = Cluster([SECONDS * factor for factor in slowness], num_steps=100, num_elements=3)
    cluster.machines[1].steps = Steps(1, 2, rules=Rules(is_secondary=is_secondary))
    cluster.machines[1].steps.link_up(0, 0.0)
    cluster.run(until=100)
    assert [len(machine.models) for machine in cluster.machines.values()] == [100, 100]


def test_the_gradient_of_a_machine_that_saves_its_state_is_not_dropped() -> None:
    cluster = Cluster([SECONDS] * 2, num_steps=100)
    cluster.save_seconds = 1.0
    cluster.run(until=2)
    cluster.add(2, SECONDS)
    cluster.run(until=100)
    cluster.check()
    assert cluster.machines[2].samples > 10 * BATCH
    assert sum(cluster.weights.values()) == 100 * BATCH


def test_the_final_model_is_sent_once_to_a_machine_that_wanted_to_join_at_the_end() -> None:
    """A second transfer with the same key would fail."""
    machine = Steps(0)
    machine.link_up(1, 0.0)
    machine.begin(0.0)
    machine.end(1.0)
    for message in (Join(None), NeedModel(), NeedModel()):
        machine.receive(1, message, 2.0)
    assert [event for event in machine.events if isinstance(event, Donate)] == [Donate(1)]


@pytest.mark.parametrize("factor", [2, 10])
def test_no_gradient_is_dropped_because_another_machine_has_become_faster(factor: int) -> None:
    cluster = Cluster([SECONDS, factor * SECONDS], num_steps=100)
    cluster.run(until=3)
    cluster.machines[1].seconds = SECONDS
    cluster.run(until=100)
    assert sum(cluster.weights.values()) == 100 * BATCH


@pytest.mark.slow
@pytest.mark.parametrize("factor", [30, 100])
def test_a_machine_that_is_dropped_before_it_has_finished_its_part_is_not_given_the_same_one_for_ever(
    factor: int,
) -> None:
    cluster = Cluster([SECONDS] * 2, num_steps=600)
    cluster.run(until=3)
    cluster.machines[1].seconds *= factor
    cluster.run(until=300)
    cluster.check()
    assert 600 * BATCH - sum(cluster.weights.values()) <= 4 * BATCH


@pytest.mark.timeout(20)
def test_a_leader_whose_own_gradient_has_another_kind_copies_the_state_after_the_step() -> None:
    steps, usual = Steps(0, 3, rules=Rules(stragglers="wait")), gradient_of(0)
    steps.begin(0.0, origin=Origin())
    for peer in (1, 2):
        steps.link_up(peer, 0.0)
        steps.receive(peer, Join(Origin()), 0.0)
    steps.receive(1, usual, 0.1)
    steps.add(usual._replace(about=usual.about._replace(kind="model-frozen")), 0.2)
    assert not steps.is_member
    steps.receive(2, usual, 0.3)
    assert steps.events[-1] == Copy(1, steps.origin)
    assert steps.num_steps == 1
