"""Tests the hierarchical, streamed all-reduce of the daemons, with links in memory. The tests play the scripts."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Final

import pytest
import torch
from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan, WireName
from grapevine.scripts.forward.daemon.sums import CallReducer
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.local_messages import FAILED, StreamProgress
from grapevine.scripts.forward.protocol.messages import PeerStatus, Route, ShardReport
from grapevine.scripts.forward.protocol.routes import is_valid, make_route, role_of
from tests.transport.rig import Rig

SIZE: Final = 40_000


def decide(
    hosts: Sequence[int], owners: Sequence[int], *, step: int = 1, wire: WireName = "fp32", group_size: int = 0
) -> tuple[AllReducePlan, Route]:
    """hosts: that of each process. The first process of each is no copy."""
    receivers = tuple(slot for slot in range(len(hosts)) if slot not in owners)
    close = AllReducePlan(step, 0, dict.fromkeys(owners, 1.0), receivers, (SIZE, 0), wire, grace=0.1)
    statuses = {slot: PeerStatus(host=host, is_secondary=hosts.index(host) != slot) for slot, host in enumerate(hosts)}
    shards = ShardReport((1,), "", Fingerprint(), is_streamed=True, group_size=group_size)
    route = make_route(close, statuses, dict.fromkeys(owners, shards))
    assert is_valid(route, close)
    return close, route


class Scripts:
    """The sums of all processes. reports: what each daemon has told its script."""

    def __init__(self, hosts: Sequence[int], rig: Rig, writer: ThreadPoolExecutor) -> None:
        self.rig, self.reports = rig, [list[StreamProgress]() for _ in hosts]
        self.sums: list[CallReducer] = []
        for slot, host in enumerate(hosts):

            def neighbors(host: int = host) -> dict[int, CallReducer]:
                return {other: each for other, each in enumerate(self.sums) if hosts[other] == host}

            self.sums.append(
                CallReducer(slot, rig.members[slot].transport, neighbors, writer, self.reports[slot].append)
            )

    def begin(self, close: AllReducePlan, route: Route, vectors: Tensor) -> asyncio.Future[list[None]]:
        adding = []
        for sums, vector, reports in zip(self.sums, vectors, self.reports, strict=True):
            sums.memory, sums.dtype = vector.view(torch.uint8), vector.dtype
            reports.clear()
            if (host := sums.join(close, route)) is not None:
                adding.append(sums.all_reduce(host, (close.step,), close, route))
        return asyncio.gather(*adding)

    async def until(self, slots: Sequence[int], stop: int) -> None:
        async with asyncio.timeout(30):
            while not all(
                self.reports[slot] and self.reports[slot][-1].stop in range(stop, SIZE + 1) for slot in slots
            ):
                assert stop == FAILED or not any(StreamProgress(FAILED) in self.reports[slot] for slot in slots)
                await asyncio.sleep(0.005)


@asynccontextmanager
async def scripts(*hosts: int) -> AsyncIterator[Scripts]:
    rig = Rig("memory")
    try:
        await rig.cluster(len(hosts))
        with ThreadPoolExecutor(1) as writer, pytest.MonkeyPatch.context() as patch:
            patch.setattr("grapevine.allreduce.vector_sum.SEGMENT_ELEMENTS", SIZE // 7)
            yield Scripts(hosts, rig, writer)
    finally:
        await rig.stop()


@pytest.mark.parametrize(
    ("hosts", "owners"),
    [((0, 0, 0), (0, 1, 2)), ((0, 0, 1, 1), (0, 1, 2, 3)), ((0, 0, 1, 2, 2), (1, 2)), ((0, 0), (1,))],
)
async def test_the_beginning_of_a_sum_returns_before_the_end_of_the_vectors_exists(
    hosts: tuple[int, ...], owners: tuple[int, ...]
) -> None:
    async with scripts(*hosts) as cluster:
        values = torch.randn(len(hosts), SIZE)
        vectors = values.where(torch.arange(SIZE) < 3 * SIZE // 4, torch.nan)
        adding = cluster.begin(*decide(hosts, owners), vectors)
        for slot in owners:
            cluster.sums[slot].fill(StreamProgress(3 * SIZE // 4))
        await cluster.until(owners, 1)
        for slot in owners:
            vectors[slot, 3 * SIZE // 4 :] = values[slot, 3 * SIZE // 4 :]
            cluster.sums[slot].fill(StreamProgress(SIZE))
        await adding
        for slot in {*range(len(hosts))} - {*owners}:
            cluster.sums[slot].deliver((1,), lambda: None, is_short=True)
        await cluster.until(owners, SIZE)
    for vector in vectors:
        torch.testing.assert_close(vector, values[[*owners]].sum(0))
        assert vector.equal(vectors[0])


@pytest.mark.parametrize("hosts", [(0, 0), (0, 1)])
async def test_a_result_is_freed_without_the_garbage_collector(
    hosts: tuple[int, ...], request: pytest.FixtureRequest
) -> None:
    """While a peer is behind, each result has its own buffer of the model's size. A full collection can be minutes away."""
    gc.disable()
    request.addfinalizer(gc.enable)
    async with scripts(*hosts) as cluster:
        results = []
        for step in (1, 3, 5):
            adding = cluster.begin(*decide(hosts, [0], step=step), torch.ones(2, SIZE))
            cluster.sums[0].fill(StreamProgress(SIZE))
            await adding
            results.append(weakref.ref(cluster.sums[1]._buffered[step,][0].untyped_storage()))
        cluster.sums[1].forget_before((3,))
        assert [result() is None for result in results] == [True, False, False]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
async def test_each_host_sends_one_vector_of_the_type_of_the_gradients_and_adds_in_float32(dtype: torch.dtype) -> None:
    """In bfloat16, 256 + 1 + 1 is 256."""
    hosts = (0, 0, 0, 1, 1, 1)
    async with scripts(*hosts) as cluster:
        vectors = torch.tensor([256.0, 1, 1, 0, 0, 0]).to(dtype)[:, None].repeat(1, SIZE)
        adding = cluster.begin(*decide(hosts, range(6), wire="fp32" if dtype.itemsize == 4 else "bf16"), vectors)
        for sums in cluster.sums:
            sums.fill(StreamProgress(SIZE))
        await adding
        await cluster.until(range(6), SIZE)
        sent = sum(link.bytes_sent for member in cluster.rig.members for link in member.transport.traffic().values())
    assert (vectors == 258).all()
    assert sent == pytest.approx(2 * SIZE * dtype.itemsize, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [(0, 0, 0), (0, 0, 1), (0, 1, 2)])
@pytest.mark.parametrize("fault", ["gives up", "is late", "goes on"])
async def test_a_sum_fails_for_all_if_a_script_does_not_complete_its_vector(hosts: tuple[int, ...], fault: str) -> None:
    async with scripts(*hosts) as cluster:
        for step in (1, 3, 5):
            vectors = torch.ones(3, SIZE)
            adding = cluster.begin(*decide(hosts, range(3), step=step), vectors)
            for slot, sums in enumerate(cluster.sums):
                sums.fill(StreamProgress(SIZE // 2 if (step, slot) == (3, 1) else SIZE))
            if step != 3:
                await adding
                await cluster.until(range(3), SIZE)
                assert (vectors == 3).all()
                continue
            if fault == "gives up":
                cluster.sums[1].fill(StreamProgress(FAILED))
            elif fault == "goes on":
                cluster.sums[1].leave_stream()
            async with asyncio.timeout(20):
                while not all(StreamProgress(FAILED) in cluster.reports[slot] for slot in (0, 2)):
                    await asyncio.sleep(0.005)
            cluster.sums[1].leave_stream()
            await adding


async def test_a_receiver_does_not_wait_for_a_sum_that_the_others_never_made(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine that was paused still gets the old decisions."""
    monkeypatch.setattr("grapevine.scripts.forward.daemon.sums.OVERTAKEN_SECONDS", 0.0)
    async with scripts(0, 1) as cluster, asyncio.timeout(20):
        late, old = cluster.sums[1], decide((0, 1), (0,))
        host = late.join(*old)
        assert host is not None
        waiting = asyncio.ensure_future(late.all_reduce(host, (1,), *old))
        adding = cluster.begin(*decide((0, 1), (0,), step=3), torch.ones(2, SIZE))
        cluster.sums[0].fill(StreamProgress(SIZE))
        await asyncio.gather(waiting, adding)
        assert (late.has((1,)), late.has((3,))) == (False, True)


async def test_an_overflow_with_eight_bits_does_not_reach_the_next_sum() -> None:
    async with scripts(0, 1) as cluster:
        for step, value in ((1, torch.inf), (3, 1.0)):
            adding = cluster.begin(
                *decide((0, 1), (0, 1), step=step, wire="int8"), vectors := torch.full((2, SIZE), value)
            )
            for sums in cluster.sums:
                sums.fill(StreamProgress(SIZE))
            await adding
            await asyncio.sleep(0.05)
        await cluster.until((0, 1), SIZE)
    torch.testing.assert_close(vectors, torch.full((2, SIZE), 2.0), atol=0.05, rtol=0)


@pytest.mark.parametrize(
    ("hosts", "owners", "roles"),
    [
        ((0, 0), (0, 1), ["group", "group"]),
        ((0, 0, 1), (0, 1, 2), ["gate", "member", "vector"]),
        ((0, 0, 1), (0, 1), ["gate", "member", ""]),
        ((0, 0, 1), (1, 2), ["", "vector", "vector"]),
    ],
)
def test_a_group_is_used_only_if_all_its_processes_have_rows(
    hosts: tuple[int, ...], owners: tuple[int, ...], roles: list[str]
) -> None:
    close, route = decide(hosts, owners, group_size=2)
    assert [role_of(slot, route, close) for slot in range(len(hosts))] == roles
