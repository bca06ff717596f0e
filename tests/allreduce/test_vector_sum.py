"""Tests how machines add up large vectors, over links in memory and in virtual time."""

import asyncio
import math
import time
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan, WireName
from grapevine.allreduce.rounding import INT8, Int8Codec
from grapevine.allreduce.vector_sum import EXCHANGE_SECONDS, VectorAllReduce, _VectorHistory, wait_for
from grapevine.transport.base import ExchangeHandle, ExchangeKey
from tests.transport.rig import Rig
from tests.virtual.trainer import in_virtual_time

#: The gradients and the exact elements of the vector.
GRADIENTS, EXACT = 100_000, 7


async def sums(
    num_machines: int, wire: WireName, num_steps: int = 1, receivers: tuple[int, ...] = ()
) -> tuple[list[Tensor], list[Tensor]]:
    """Return (the true mean of each step, the mean that the last machine has computed)."""
    generator = torch.Generator().manual_seed(0)
    rig = Rig("memory")
    try:
        members = await rig.cluster(num_machines)
        machines = [VectorAllReduce(slot, member.transport) for slot, member in enumerate(members)]
        true: list[Tensor] = []
        computed: list[Tensor] = []
        for step in range(num_steps):
            vectors = torch.randn(num_machines, GRADIENTS + EXACT, generator=generator)
            weights = {slot: float(slot + 1) for slot in range(num_machines) if slot not in receivers}
            close = AllReducePlan(step, 0, weights, receivers, (GRADIENTS + EXACT, EXACT), wire)
            found = await asyncio.gather(
                *(
                    machine.all_reduce(close, None if slot in receivers else vectors[slot])
                    for slot, machine in enumerate(machines)
                )
            )
            totals = [total for total, lost in found if total is not None and lost is None]
            assert len(totals) == num_machines
            assert all(torch.equal(total, totals[0]) for total in totals)
            weighted = torch.stack([vectors[slot] * weight for slot, weight in weights.items()])
            true.append(weighted.sum(0) / sum(weights.values()))
            computed.append(totals[-1].clone())
    finally:
        await rig.stop()
    return true, computed


@pytest.mark.parametrize("num_machines", [1, 2, 3, 5])
@in_virtual_time
async def test_all_machines_get_the_weighted_mean(num_machines: int) -> None:
    (true,), (computed,) = await sums(num_machines, "fp32")
    torch.testing.assert_close(computed, true)


@in_virtual_time
async def test_a_late_machine_gets_the_mean_of_the_others() -> None:
    (true,), (computed,) = await sums(4, "fp32", receivers=(3,))
    torch.testing.assert_close(computed, true)


@pytest.mark.slow
@pytest.mark.parametrize(("num_segments", "receivers"), [(1, ()), (4, (0,))])
@in_virtual_time
async def test_eight_bits_are_nearly_exact_over_many_steps(
    num_segments: int, receivers: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the rounding of one step loses is sent with the next one."""
    monkeypatch.setattr("grapevine.allreduce.vector_sum.SEGMENT_ELEMENTS", 2 * GRADIENTS // (2 * num_segments - 1))
    true, computed = await sums(3, "int8", num_steps=20, receivers=receivers)
    errors = [(a - b)[:GRADIENTS].abs().max().item() for a, b in zip(computed, true, strict=True)]
    assert 0 < max(errors) < 0.1
    total_error = (torch.stack(computed).sum(0) - torch.stack(true).sum(0))[:GRADIENTS].abs().max().item()
    assert total_error < 0.1  # and not 20 times as much
    torch.testing.assert_close(torch.stack(computed)[:, GRADIENTS:], torch.stack(true)[:, GRADIENTS:])


@pytest.mark.parametrize("wire", ["fp32", "int8"])
@in_virtual_time
async def test_a_machine_that_is_paused_in_a_sum_is_soon_reported_as_lost_and_the_others_repeat_it(
    wire: WireName, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.allreduce.vector_sum.SEGMENT_ELEMENTS", GRADIENTS // 3)
    rig = Rig("memory")
    try:
        machines = [VectorAllReduce(slot, member.transport) for slot, member in enumerate(await rig.cluster(3))]
        close = AllReducePlan(0, 0, dict.fromkeys(range(3), 1.0), (), (GRADIENTS, 0), wire)
        await asyncio.gather(*(machine.all_reduce(close, torch.ones(GRADIENTS)) for machine in machines))
        async with asyncio.timeout(EXCHANGE_SECONDS / 2):
            adding = (machine.all_reduce(close._replace(step=1), torch.ones(GRADIENTS)) for machine in machines[:2])
            assert await asyncio.gather(*adding) == [(None, 2)] * 2
            again = close._replace(step=1, attempt=1, weights={0: 1.0, 1: 1.0})
            for total, _ in await asyncio.gather(
                *(machines[i].all_reduce(again, torch.full((GRADIENTS,), 2.0 * i)) for i in (0, 1))
            ):
                torch.testing.assert_close(total, torch.ones(GRADIENTS))
    finally:
        await rig.stop()


@in_virtual_time
async def test_buffers_stay_exact_if_they_are_more_than_the_part_of_a_machine() -> None:
    rig = Rig("memory")
    try:
        machines = [VectorAllReduce(slot, member.transport) for slot, member in enumerate(await rig.cluster(4))]
        close = AllReducePlan(0, 0, dict.fromkeys(range(4), 1.0), (), (4000, 3000), "int8")
        vector = torch.randn(4000, generator=torch.Generator().manual_seed(0))
        for total, _ in await asyncio.gather(*(machine.all_reduce(close, vector) for machine in machines)):
            assert total is not None
            torch.testing.assert_close(total[1000:], vector[1000:])
    finally:
        await rig.stop()


@pytest.mark.parametrize(("weight", "size"), [(0.0, (8, 0)), (1.0, (1 << 50, 0)), (1.0, (8, 9))])
@in_virtual_time
async def test_a_sum_that_does_not_fit_the_own_vector_fails(weight: float, size: tuple[int, int]) -> None:
    machine = VectorAllReduce(0, Mock())
    assert await machine.all_reduce(AllReducePlan(0, 0, {0: weight}, (), size, "int8"), torch.ones(8)) == (None, 0)


@in_virtual_time
async def test_later_sums_do_not_wait_until_a_paused_machine_has_read_the_last_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It gets the means, but does not read them. Then another machine is paused, in a team that has never made a sum."""
    monkeypatch.setattr("grapevine.allreduce.vector_sum.LATE_SECONDS", EXCHANGE_SECONDS)
    rig, vector = Rig("memory"), torch.ones(GRADIENTS)
    try:
        machines = [VectorAllReduce(slot, member.transport) for slot, member in enumerate(await rig.cluster(4))]
        close = AllReducePlan(0, 0, dict.fromkeys(range(4), 1.0), (), (GRADIENTS, 0), "fp32", grace=0.01)
        await asyncio.gather(*(machine.all_reduce(close, vector) for machine in machines))
        async with asyncio.timeout(EXCHANGE_SECONDS / 2):
            for step in (1, 2):
                close = close._replace(step=step, weights=dict.fromkeys(range(3), 1.0), receivers=(3,))
                found = await asyncio.gather(*(machine.all_reduce(close, vector) for machine in machines[:3]))
                assert [lost for _, lost in found] == [None] * 3
            close = close._replace(step=3, weights={0: 1.0, 1: 1.0}, receivers=(2, 3))
            assert await machines[0].all_reduce(close, vector) == (None, 1)
    finally:
        await rig.stop()


@pytest.mark.parametrize("receivers", [(), (2,)])
@in_virtual_time
async def test_a_mean_is_in_use_until_all_machines_have_received_it(receivers: tuple[int, ...]) -> None:
    rig, vector = Rig("memory"), torch.ones(1 << 23)  # more than the buffers of a link hold
    try:
        machines = [VectorAllReduce(slot, member.transport) for slot, member in enumerate(await rig.cluster(3))]
        close = AllReducePlan(0, 0, {0: 1.0, 1: 1.0}, receivers, (len(vector), 0), "fp32")
        (mean, _), _ = await asyncio.gather(*(machine.all_reduce(close, vector) for machine in machines[:2]))
        await asyncio.sleep(0.1)
        assert mean is not None
        assert machines[0].is_done_with(mean) == (not receivers)
        assert not machines[0].is_done_with(mean.clone())
    finally:
        await rig.stop()


@in_virtual_time
async def test_optimizers_of_equal_size_do_not_get_the_rounding_errors_of_each_other() -> None:
    rig, vector = Rig("memory"), torch.randn(GRADIENTS, generator=torch.Generator().manual_seed(0))
    try:
        machines = [VectorAllReduce(slot, member.transport) for slot, member in enumerate(await rig.cluster(2))]
        for step, scale in enumerate((1e6, 1.0)):
            close = AllReducePlan(step, 0, {0: 1.0, 1: 1.0}, (), (GRADIENTS, 0), "int8", kind=str(step))
            (total, _), _ = await asyncio.gather(*(machine.all_reduce(close, scale * vector) for machine in machines))
        torch.testing.assert_close(total, vector, atol=0.1, rtol=0)
    finally:
        await rig.stop()


@pytest.mark.parametrize(
    ("owners", "grace", "limit"),
    [(range(4), 3.0, 5.0), (range(4), 0.0, 4.0), (range(2), 3.0, 8.0), (range(5), 3.0, EXCHANGE_SECONDS)],
)
def test_an_exchange_may_be_late_by_the_grace_or_by_its_usual_time(owners: range, grace: float, limit: float) -> None:
    kind = _VectorHistory()
    kind.waits.extend([(2.0, 4), (1.0, 4)])
    kind.peers.update(range(4))
    assert kind.limit(AllReducePlan(0, 0, dict.fromkeys(owners, 1.0), (), (0, 0), "fp32", grace=grace), 0) == limit


@pytest.mark.parametrize(("size", "num_exact"), [(0, 0), (5, 5), (1025, 0), (131072, 0), (300_001, 7)])
def test_rounded_parts_of_any_size_have_the_values_of_the_format_int8(size: int, num_exact: int) -> None:
    part, count = torch.randn(size, generator=torch.Generator().manual_seed(size)), size - num_exact
    expected = part.clone()
    INT8.decode(INT8.encode(part[:count], INT8.new_payload(count)), expected[:count])
    payload = Int8Codec(size, num_exact).encode(part, decodes_in_place=True)
    assert torch.equal(part, expected)
    assert torch.equal(Int8Codec(size, num_exact).decode(payload, torch.empty(size)), expected)


def test_an_overflow_is_refused_and_does_not_reach_the_next_vector() -> None:
    rounded = Int8Codec(2000, 0)
    with pytest.raises(ValueError, match="invalid vector"):
        rounded.decode(rounded.encode(torch.full((2000,), torch.inf)), torch.empty(2000))
    torch.testing.assert_close(rounded.decode(rounded.encode(torch.ones(2000)), torch.empty(2000)), torch.ones(2000))


@pytest.mark.parametrize("stalls_at", [500, math.inf])
@in_virtual_time
async def test_a_transfer_continues_beyond_its_time_while_it_advances(stalls_at: float) -> None:
    handle = ExchangeHandle(1, ExchangeKey(0, 0), None, None, atomic=False)
    waiting, began = asyncio.create_task(wait_for({1: handle}, 60.0, stalled=100.0)), time.monotonic()
    for second in range(0, 1000, 50):
        if second <= stalls_at:
            handle.progress_at = began + second
        await asyncio.sleep(50)
    handle.update()
    assert await waiting == (None if stalls_at == math.inf else 1)
