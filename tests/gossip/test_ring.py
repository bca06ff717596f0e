"""Tests ring all-reduce: the peers add up their vectors along a ring. They send small vectors whole, and large ones in parts (shards)."""

import math
from collections.abc import Generator, Mapping, Sequence

import pytest
import torch
from torch import Tensor

from grapevine.gossip.allreduce.ring import WHOLE_BYTES, Ring, sends_whole_vectors
from grapevine.gossip.core.algorithm import PeerState, RoundBroken
from grapevine.gossip.core.effects import Answer, Effect, Exchange, GetView, Inbox, View
from grapevine.wire.compression import wire_format
from grapevine.wire.wire_dtype import WireDtype
from tests.gossip.lockstep import PlainSGD, deliver

D = 13
FP32 = wire_format(WireDtype.parse("fp32"))
BF16 = wire_format(WireDtype.parse("bf16"))


def ring(n: int, i: int, whole_bytes: int) -> Ring:
    x = torch.zeros(D)
    return Ring(PeerState(i, n, x, PlainSGD(x, 0.1), batch_size=4, weighting="samples"), whole_bytes)


SumGenerator = Generator[Effect, Answer, tuple[Tensor, float] | None]


def start(peer_ring: Ring, members: Sequence[int], vector: Tensor, weight: float) -> tuple[SumGenerator, Effect]:
    """Let one peer start a sum over these members. Return the generator of the sum, and the first exchange that it requests."""
    generator = peer_ring.sum(vector, weight)
    assert next(generator) == GetView()
    return generator, generator.send(View(0, tuple(members)))


def send(generator: SumGenerator, inbox: Inbox) -> Effect:
    """Give a sum the result of its last exchange, and return its next request. Raise the error if the sum has failed."""
    effect = generator.send(inbox)
    if isinstance(effect, GetView):
        assert effect.failed is not None
        raise effect.failed
    return effect


def contribution(i: int) -> Tensor:
    return torch.randn(D, generator=torch.Generator().manual_seed(i))


def run_sum(n: int, whole_bytes: int) -> tuple[list[tuple[Tensor, float]], int, list[int]]:
    """Let n peers add up their vectors. Return the result of each peer, the number of steps, and the number of bytes that each peer
    sent."""
    started = [start(ring(n, i, whole_bytes), range(n), contribution(i), float(i)) for i in range(n)]
    generators, steps = [generator for generator, _ in started], [step for _, step in started]
    sent, results = [0] * n, dict[int, tuple[Tensor, float]]()
    steps_left, count = dict(enumerate(steps)), 0
    while steps_left:
        for i, step in steps_left.items():
            assert isinstance(step, Exchange)
            assert step.phase == count
            sent[i] += sum(4 * vector.numel() for vector in step.send.values())
        steps_left = exchange(dict(enumerate(generators)), steps_left, results)
        count += 1
    return [results[i] for i in range(n)], count, sent


@pytest.mark.parametrize("n", range(2, 10))
@pytest.mark.parametrize("whole", [True, False])
def test_all_peers_get_the_same_sum_with_the_expected_steps_and_bytes(n: int, whole: bool) -> None:
    results, steps, sent = run_sum(n, WHOLE_BYTES if whole else -1)
    assert steps == (n // 2 if whole else 2 * (n - 1))
    if whole:
        assert sent == [4 * (D + 1) * (n - 1)] * n
    else:
        assert sum(sent) == 4 * (D + 1) * (n - 1) * 2
    expected = sum((contribution(i).double() for i in range(n)), torch.zeros(D))
    for total, weight in results:
        assert weight == n * (n - 1) / 2
        assert torch.equal(total, results[0][0])
    torch.testing.assert_close(results[0][0].double(), expected, rtol=1e-5, atol=1e-6)


def test_only_small_vectors_are_sent_whole() -> None:
    assert [n for n in range(2, 65) if sends_whole_vectors(n, 50_826, FP32)] == [2, 3, 4, 5, 6, 7]
    for n in (2, 3, 8, 9, 64):
        d = WHOLE_BYTES // (4 * (n - 1)) - 1
        assert sends_whole_vectors(n, d, FP32)
        assert not sends_whole_vectors(n, d + 1, FP32)
        assert not sends_whole_vectors(n, d, BF16)


INVALID_ELEMENTS = pytest.mark.parametrize(
    "invalid", [(3, math.nan), (3, math.inf), (D, -1.0), (D, 0.5), (D, math.inf), (D, 1e30)]
)


@INVALID_ELEMENTS
def test_an_invalid_vector_breaks_the_round_and_its_sender_is_reported(invalid: tuple[int, float]) -> None:
    generator, step = start(ring(5, 0, WHOLE_BYTES), range(5), contribution(0), 1.0)
    assert isinstance(step, Exchange)
    assert step.receive.keys() == {4, 1}
    row = torch.ones(D + 1)
    row[invalid[0]] = invalid[1]
    step.buffers[1].copy_(row)
    with pytest.raises(RoundBroken, match="corrupt") as broken:
        send(generator, Inbox({4: step.buffers[4].fill_(1.0), 1: step.buffers[1]}))
    assert broken.value.peer == 1


@pytest.mark.parametrize("count", [-2.0, 0.5, 1e30, math.inf])
def test_an_invalid_sum_of_counts_in_shards_breaks_the_round(count: float) -> None:
    """The peers also add up their numbers of samples. This sum is the last element of the last shard. Peer 0 receives an invalid one from
    peer 1."""

    def play() -> None:
        generator, step = start(ring(2, 0, -1), range(2), contribution(0), 1.0)
        while True:
            assert isinstance(step, Exchange)
            (size,) = step.receive.values()
            received = step.buffers.get(1, torch.empty(size))
            received.fill_(1.0)[-1] = count
            step = send(generator, Inbox({1: received}))

    with pytest.raises(RoundBroken, match="corrupt") as broken:
        play()
    assert broken.value.peer == 1


@pytest.mark.parametrize("whole_bytes", [WHOLE_BYTES, -1])
@pytest.mark.parametrize("survivors", [(0, 2, 3, 5, 6), (1, 3, 4, 6), (2, 6), (4,)])
def test_the_survivors_repeat_a_failed_sum_with_the_same_contributions(
    survivors: tuple[int, ...], whole_bytes: int
) -> None:
    started = {i: start(ring(7, i, whole_bytes), range(7), contribution(i), 1.0) for i in range(7)}
    generators, steps = (
        {i: generator for i, (generator, _) in started.items()},
        {i: step for i, (_, step) in started.items()},
    )
    steps = exchange(generators, steps)  # all peers have received a part of the sum before the others are lost
    phases = [step.phase for step in steps.values() if isinstance(step, Exchange)]
    steps = {}
    results = dict[int, tuple[Tensor, float]]()
    for i in survivors:
        failed = generators[i].send(Inbox({}, {(i + 1) % 7: "link_down"}))
        assert isinstance(failed, GetView)
        assert isinstance(failed.failed, RoundBroken)
        try:
            steps[i] = generators[i].send(View(1, survivors))
        except StopIteration as end:
            results[i] = end.value
    while steps:
        assert all(isinstance(step, Exchange) and step.phase > max(phases) for step in steps.values())
        steps = exchange(generators, steps, results)
    expected = sum((contribution(i).double() for i in survivors), torch.zeros(D))
    assert results.keys() == set(survivors)
    for total, weight in results.values():
        assert weight == len(survivors)
        assert torch.equal(total, results[survivors[0]][0])
        torch.testing.assert_close(total.double(), expected, rtol=1e-5, atol=1e-6)


def exchange(
    generators: Mapping[int, SumGenerator],
    steps: Mapping[int, Effect],
    results: dict[int, tuple[Tensor, float]] | None = None,
) -> dict[int, Effect]:
    """Carry out the exchange that each peer has requested. Return the next request of each peer. Add finished sums to `results`."""
    now = {i: step for i, step in steps.items() if isinstance(step, Exchange)}
    sent_vectors = {(i, j): vector.clone() for i, step in now.items() for j, vector in step.send.items()}
    next_effects = {}
    for i, step in now.items():
        vectors = {j: sent_vectors[j, i] for j in step.receive}
        try:
            next_effects[i] = generators[i].send(deliver(step, vectors, {}))
        except StopIteration as end:
            assert results is not None
            results[i] = end.value
    return next_effects
