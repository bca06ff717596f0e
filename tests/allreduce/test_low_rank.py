"""Tests the codec of `--compress` against closed forms."""

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

from grapevine.allreduce.low_rank import MAX_IDLE, LowRankCodec, rank_of
from grapevine.allreduce.rounding import FINE_BLOCK, FactorInt8Codec

SHAPE = (96, 128)


def step(codecs: Sequence[LowRankCodec], gradients: Sequence[Tensor | None], scale: float = 1.0) -> Tensor:
    """Return the gradient of one matrix that all machines get."""
    first, second = (torch.empty(len(codecs), size) for size in codecs[0].sizes)
    found = torch.empty(len(codecs), *SHAPE)
    for codec, gradient, vector in zip(codecs, gradients, first, strict=True):
        codec.load([gradient], scale)
        codec.write_first(vector)
    for codec, vector in zip(codecs, second, strict=True):
        codec.read_first(first.sum(0))
        codec.write_second(vector)
    for codec, target in zip(codecs, found, strict=True):
        codec.read_second(second.sum(0), [target], is_finite=bool(second.isfinite().all()))
        torch.testing.assert_close(target, found[0], rtol=0, atol=0, equal_nan=True)
    return found[0]


def machines(count: int = 1) -> list[LowRankCodec]:
    return [LowRankCodec([SHAPE], 32) for _ in range(count)]


@pytest.fixture(autouse=True)
def seeded() -> None:
    torch.manual_seed(0)


def test_large_matrices_get_smaller_by_the_ratio() -> None:
    assert LowRankCodec([(768, 3072)], 64).num_bytes == pytest.approx(4 * 768 * 3072 / 64, rel=0.02)
    assert [rank_of(shape, 64) for shape in [(9000,), (10, 10), (16, 4096), (64, 48, 3, 3)]] == [None, None, 0, 3]


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 1, 4])
def test_a_gradient_of_low_rank_arrives_whole(rank: int) -> None:
    gradient = torch.randn(SHAPE[0], rank) @ torch.randn(rank, SHAPE[1])
    torch.testing.assert_close(step(machines(), [gradient]), gradient, rtol=0, atol=1e-3)


@pytest.mark.slow
def test_the_result_does_not_depend_on_the_shards() -> None:
    one, three = machines(), machines(3)
    for a, b in torch.randn(4, 2, *SHAPE):
        torch.testing.assert_close(step(three, [a, 0 * a, b]), step(one, [a + b]), rtol=0, atol=1e-3)


def test_the_residuals_deliver_the_rest_later_whatever_the_scale() -> None:
    codecs, gradients, zeros = machines(2), torch.randn(2, *SHAPE), [torch.zeros(SHAPE)] * 2
    step(codecs, zeros)  # Q becomes zero
    total = step(codecs, [*(8 * gradients)], 8.0) / 8
    for number in range(30):
        codecs[0].load([torch.randn(SHAPE)])  # a contribution that came too late
        total += step(codecs, zeros, scale := 2.0 ** (number % 3)) / scale
    torch.testing.assert_close(total, gradients.sum(0), rtol=0, atol=1e-3)


def test_an_overflow_reaches_all_machines_but_no_later_step() -> None:
    codecs, gradients = machines(2), torch.randn(2, *SHAPE)
    assert not step(codecs, [gradients[0], gradients[1] / 0]).isfinite().all()
    assert torch.equal(step(codecs, [*gradients]), step(machines(2), [*gradients]))


def test_a_machine_without_rows_forgets_its_residual() -> None:
    codecs = machines()
    for gradient in (torch.randn(SHAPE), *[None] * (MAX_IDLE + 1)):
        step(codecs, [gradient])
    assert not step(codecs, [torch.zeros(SHAPE)]).any()


def test_the_wire_keeps_small_columns_beside_large_ones() -> None:
    blocks = torch.randn(5, FINE_BLOCK) * torch.tensor([1e-12, 1e9, 0, 1, torch.inf])[:, None]
    part, wire = torch.cat([blocks.flatten(), torch.randn(7)]), FactorInt8Codec(blocks.numel() + 7, 7)
    found = wire.decode(wire.encode(part), torch.empty_like(part))
    errors = (found[:-7].view_as(blocks) - blocks).norm(dim=1)
    assert (errors[:4] <= 0.01 * blocks[:4].norm(dim=1)).all()
    assert not found[4 * FINE_BLOCK].isfinite()
    assert torch.equal(found[-7:], part[-7:])
