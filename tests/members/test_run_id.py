"""The rules by which peers make and compare the id of a run."""

from itertools import combinations, product

from grapevine.members.records import Member, State
from grapevine.members.run_id import MAX_TOKENS, NO_ID, RunId, Tokens, id_of, is_same_run

READY = [Member(slot, state=State.READY, token=100 + slot) for slot in range(6)]


def made_by(slots: tuple[int, ...], records: list[Member] = READY) -> Tokens:
    (run_id := RunId()).begin(records, slots, 5)
    return run_id.tokens


def test_any_two_views_of_one_start_give_the_same_run() -> None:
    views = [view for size in range(1, 7) for view in combinations(range(6), size)]
    assert all(bool(made_by(view)) == (len({*view} - {5}) >= 3) for view in views)
    assert all(is_same_run(*pair) for pair in product(map(made_by, views), repeat=2))


def test_no_id_is_made_while_a_running_peer_has_one() -> None:
    assert not made_by((0, 1, 2), [*READY[:3], Member(3, state=State.TRAINING)])
    assert made_by((0, 1, 2), [*READY[:3], Member(3, state=State.DRAINING)])


def test_a_process_keeps_the_first_id_that_it_meets() -> None:
    run_id = RunId()
    assert [run_id.meet(frozenset(each)) for each in ([], [1, 2], [2, 3], [3], [])] == [True, True, True, False, True]
    assert run_id.tokens == {1, 2}


def test_an_id_from_outside_is_valid_and_bounded() -> None:
    assert id_of(None) == id_of("text") == id_of([0, -1, 1 << 64, 1.5, True, [1]]) == NO_ID
    assert len(id_of(range(1000))) == MAX_TOKENS
