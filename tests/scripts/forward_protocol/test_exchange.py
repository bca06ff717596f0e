"""The leader's side of one entry, and the fingerprints by which it finds the majority."""

import math
from collections.abc import Collection, Mapping

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from grapevine.scripts.forward.protocol.encoding import Message
from grapevine.scripts.forward.protocol.exchange import GRACE, ShardCollector, is_valid
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.leader import Leader, LeaderOptions
from grapevine.scripts.forward.protocol.messages import (
    ComputeShards,
    LogEntry,
    PeerStatus,
    ShardingPlan,
    ShardReport,
    ShardSizes,
    join,
    split,
)

RIGHT, WRONG = Fingerprint(weights=(1.0,)), Fingerprint(weights=(2.0,))
EQUAL = {0: 4, 1: 4, 2: 4}


def computed(
    shard_sizes: ShardSizes, shards: Collection[int], mark: Fingerprint = RIGHT, *, is_all_reduce: bool = False
) -> ShardReport:
    """A sum counts how often it contains each shard."""
    vector = np.array([shard in shards for shard in range(8)], np.float32)
    data = vector.tobytes() * bool(shards) if is_all_reduce else join(bytes([shard, mark == RIGHT]) for shard in shards)
    return ShardReport((1, 0), "call", mark, 0, shard_sizes, tuple(shards), 8 * is_all_reduce, seconds=1.0, data=data)


def decide(
    first: Mapping[int, ShardReport], *, nan: Collection[int] = (), lost: Collection[int] = ()
) -> tuple[LogEntry, ShardCollector]:
    """nan: the machines whose shards are not finite. lost: those that do not answer a request."""
    exchange = ShardCollector(1.0, 0.0)

    def add(machine: int, shards: ShardReport) -> None:
        assert is_valid(shards)
        exchange.add(machine, shards._replace(is_finite=machine not in nan or not shards.shards), 0.0)

    for machine, shards in first.items():
        add(machine, shards)
    for _ in range(10):
        for machine in exchange.awaited():
            exchange.give_up(machine)
        if not (requests := list(exchange.assign({}, 0.0))):
            return exchange.entry(0.0), exchange
        for machine, (_, shard_sizes, numbers) in requests:
            if machine not in lost:
                add(
                    machine,
                    computed(shard_sizes, numbers, first[machine].fingerprint, is_all_reduce=first[machine].size > 0),
                )
    raise AssertionError("the exchange does not end")


machines = st.integers(0, 7)
divisions = st.dictionaries(machines, st.integers(1, 9), min_size=1)


@pytest.mark.slow
@given(
    divisions,
    divisions,
    st.dictionaries(machines, st.booleans(), min_size=1),
    st.sets(machines),
    st.sets(machines),
    st.booleans(),
)
def test_an_entry_contains_each_shard_exactly_once(
    new: ShardSizes, old: ShardSizes, has_new_plan: dict[int, bool], nan: set[int], lost: set[int], is_all_reduce: bool
) -> None:
    plans = {machine: new if is_new else old for machine, is_new in has_new_plan.items()}
    first = {
        machine: computed(plan, {machine} & plan.keys(), is_all_reduce=is_all_reduce) for machine, plan in plans.items()
    }
    entry, _ = decide(first, nan=nan, lost=lost - {min(first)})
    assert entry.shard_sizes in (new, old)
    assert set(entry.sources.values()) <= first.keys()
    if is_all_reduce:
        assert np.frombuffer(entry.data, np.float32).tolist() == [shard in entry.shard_sizes for shard in range(8)]
    else:
        assert [each[0] for each in split(entry.data)] == [*entry.shard_sizes]


@pytest.mark.parametrize(
    ("marks", "sources"),
    [
        ((WRONG, RIGHT, RIGHT), {1, 2}),
        ((RIGHT, RIGHT, WRONG), {0, 1}),
        ((RIGHT, WRONG), {0}),
        ((Fingerprint(weights=(math.nan,)),) * 2 + (RIGHT,), {2}),
    ],
    ids=["the leader differs", "a follower differs", "a tie", "finite weights beat the majority"],
)
def test_only_the_majority_contributes(marks: tuple[Fingerprint, ...], sources: set[int]) -> None:
    entry, _ = decide({machine: computed(EQUAL, [machine], mark) for machine, mark in enumerate(marks)})
    assert (entry.fingerprint, set(entry.sources.values())) == (RIGHT, sources)
    assert all(each[1] for each in split(entry.data))


@pytest.mark.parametrize("is_all_reduce", [False, True])
@pytest.mark.parametrize(("nan", "faulty"), [({1}, {1}), ({0, 1, 2}, set())], ids=["one device", "an overflow"])
def test_nan_is_a_fault_only_if_another_machine_gets_none(nan: set[int], faulty: set[int], is_all_reduce: bool) -> None:
    entry, exchange = decide(
        {machine: computed(EQUAL, [machine], is_all_reduce=is_all_reduce) for machine in EQUAL}, nan=nan
    )
    assert exchange.faulty == faulty
    assert set(entry.sources.values()) == EQUAL.keys() - faulty


def test_a_machine_is_late_some_time_after_the_first_shard() -> None:
    exchange = ShardCollector(1.0, 0.0)
    exchange.add(0, computed(EQUAL, [0]), 2.0)
    assert exchange.awaited() == {1, 2}
    assert exchange.deadline(1, 0.25) == 2.0 + GRACE + 0.25


@pytest.mark.parametrize(
    ("other", "difference"),
    [
        (Fingerprint((0.1,), (1.00001, 2.0), ((3.00001,),)), ""),
        (Fingerprint((0.2,), (5.0, 2.0), ((4.0,),)), "settings"),
        (Fingerprint((0.1,), (1.01, 2.0), ((4.0,),)), "weights"),
        (Fingerprint((0.1,), (math.nan, 2.0), ((3.0,),)), "weights"),
        (Fingerprint((0.1,), (1.0,), ((3.0,),)), "weights"),
        (Fingerprint((0.1,), (1.0, 2.0), ((3.01,),)), "inputs"),
        (Fingerprint((0.1,), (1.0, 2.0), ((3.01,),), 0.03), ""),
        (Fingerprint((0.1,), (1.0, 2.0)), "inputs"),
    ],
)
def test_fingerprints_name_their_first_difference(other: Fingerprint, difference: str) -> None:
    own = Fingerprint((0.1,), (1.0, 2.0), ((3.0,),))
    assert own.difference(other) == other.difference(own) == difference


@pytest.mark.slow
@given(st.lists(st.floats()).map(tuple), st.floats())
def test_a_fingerprint_agrees_with_its_copy(values: tuple[float, ...], tolerance: float) -> None:
    copy = tuple(float(repr(each)) for each in values)
    assert not Fingerprint(values, values, (values,), tolerance).difference(Fingerprint(copy, copy, (copy,), tolerance))


def test_further_processes_do_not_outvote_the_first_one() -> None:
    exchange = ShardCollector(1.0, 0.0)
    for machine, mark in enumerate((RIGHT, WRONG, WRONG)):
        exchange.add(machine, computed(EQUAL, [machine], mark), 0.0)
    statuses = {machine: PeerStatus(is_secondary=machine > 0) for machine in EQUAL}
    assert [(machine, each.shards) for machine, each in exchange.assign(statuses, 0.0)] == [(0, (0, 1, 2))]


@pytest.mark.parametrize("lacks_memory", [False, True])
def test_a_secondary_computes_the_rows_of_its_first_process_only_if_that_lacks_memory(lacks_memory: bool) -> None:
    sent, shard_sizes = list[tuple[int, Message]](), {0: 4, 1: 4}
    leader = Leader(0, LeaderOptions(), lambda machine, message: sent.append((machine, message)))
    leader.follow(ShardingPlan({0: {0: 1.0, 1: 1.0}}))
    leader.add(1, computed(shard_sizes, [1]), 0.0)
    leader.proceed({0: PeerStatus((1, 0), lacks_memory=lacks_memory), 1: PeerStatus((1, 0), is_secondary=True)}, 0.0)
    assert sent == [(1, ComputeShards((1, 0), shard_sizes, (1, 0)))] * lacks_memory
