"""Tests which slots a peer offers to the hosts of a task."""

from grapevine.daemon.slot_offers import TASK_SECONDS, SlotOffers


def test_simultaneous_hosts_get_different_slots_and_each_keeps_its_own() -> None:
    offers = SlotOffers()
    firsts = [offers.for_task([1], [2, 3, 4], (), client, 0.0)[0] for client in (0, 7, 8, 7, 0, 9)]
    assert firsts == [1, 1, 2, 1, 3, 3]
    assert offers.for_task([1], [2, 3, 4], (), 10, TASK_SECONDS)[0] == 1


def test_the_slot_of_a_sleeping_host_comes_last_while_the_run_can_grow() -> None:
    offers = SlotOffers()
    assert [offers.for_task([1], [2, 3], {1}, client, 0.0)[0] for client in (7, 8, 9)] == [2, 3, 2]
    assert SlotOffers().for_task([1], [], {1}, 7, 0.0) == [1]
