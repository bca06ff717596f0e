"""Tests the requirements for all algorithms whose peers have common rounds.

The tests run for each registered algorithm, so a new algorithm needs no change here.
"""

import random
from collections import Counter
from typing import ClassVar

import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.algorithms.ring_all_reduce import RingAllReduce
from grapevine.gossip.core.algorithm import Algorithm, Delivery, RoundBroken, ScheduleOptions
from grapevine.options.config import validated
from grapevine.options.methods import METHODS, LocalStepsOptions
from grapevine_topology import Schedule, build
from tests.gossip.lockstep import LockstepHost

N, D = 6, 11


class RingWithShards(RingAllReduce):
    """Ring all-reduce that always splits vectors into shards. Usually it does this only with large vectors, but the tests use small
    ones."""

    whole_bytes: ClassVar[int] = -1


#: The algorithms with rounds. `LockstepHost` can't run the others: tests/sim/test_contract_without_rounds.py tests them.
WITH_ROUNDS: list[type[Algorithm]] = [
    *(algorithm for algorithm in ALGORITHMS.values() if algorithm.has_rounds),
    RingWithShards,
]


def label(algorithm: type[Algorithm]) -> str:
    return "ring of shards" if algorithm is RingWithShards else algorithm.name


every_algorithm = pytest.mark.parametrize("algorithm", WITH_ROUNDS, ids=label)

#: (algorithm, whether it gets displacements). Usually, an algorithm gets the gradient of each peer. With --local-steps, a peer makes
#: several steps itself, and the algorithm gets its displacement: the change of its model.
GRADIENTS_OR_DISPLACEMENTS = [
    (a, d) for a in WITH_ROUNDS for d in (False, True) if not d or issubclass(METHODS[a.name], LocalStepsOptions)
]
with_gradients_or_displacements = pytest.mark.parametrize(
    ("algorithm", "with_displacements"),
    GRADIENTS_OR_DISPLACEMENTS,
    ids=[f"{label(a)} {'displacements' if d else 'gradients'}" for a, d in GRADIENTS_OR_DISPLACEMENTS],
)


def schedule_of(
    algorithm: type[Algorithm], n: int = N, topology: str | None = None, head: int = 0, matchings: str = "turns"
) -> Schedule:
    kind, given = METHODS[algorithm.name], {"head": head, "budget": 0.7, "matchings": matchings}
    own = kind.model_validate({name: value for name, value in given.items() if name in kind.model_fields})
    return algorithm.make_schedule(
        ScheduleOptions(build(topology or validated({"algorithm": algorithm.name, "peers": 4}).topology, n), 5, own)
    )


def params(seed: int = 1, n: int = N, d: int = D) -> Tensor:
    return torch.randn(n, d, generator=torch.Generator().manual_seed(seed))


def zero_gradient(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
    return torch.zeros_like(x), 4


def varying_gradient(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
    samples = (k + i) % 5  # from 0 to a full batch
    noise = torch.randn(x.numel(), generator=torch.Generator().manual_seed(1000 * k + i))
    return samples * (x + noise), samples


def is_in_hull(rows: Tensor, of: Tensor) -> bool:
    """Return whether each element of `rows` [n, d] lies between the minimum and the maximum of the same column in `of` [m, d]."""
    return bool(((rows >= of.amin(0) - 1e-5) & (rows <= of.amax(0) + 1e-5)).all())


def assert_mixed_only(host: LockstepHost, *, loses: bool = False) -> None:
    """Check that the peers have only averaged their models, after rounds in which all gradients were 0.

    The models at the start were `params()`. loses: whether exchanges were dropped."""
    algorithm, start = type(host.peers[0]), params()
    if algorithm.has_parameter_server:
        followers = host.params[:1] if loses else host.params
        assert all(torch.equal(row, start[0]) for row in followers), "all peers have the model of the parameter server"
    elif algorithm.keeps_mean:
        assert torch.allclose(host.params.mean(0), start.mean(0), atol=1e-5)
    else:
        assert is_in_hull(host.params, start)


def run_rounds(host: LockstepHost, rounds: int) -> None:
    for k in range(rounds):
        host.run_round(k, zero_gradient)


@pytest.mark.slow
@every_algorithm
def test_consensus_is_a_fixed_point(algorithm: type[Algorithm]) -> None:
    start = params()[0].expand(N, D)
    host = LockstepHost(algorithm, schedule_of(algorithm), start)
    run_rounds(host, 4)
    assert torch.allclose(host.params, start, atol=1e-5)


@pytest.mark.slow
@every_algorithm
def test_mixing_keeps_the_mean_exactly_if_the_algorithm_declares_it(algorithm: type[Algorithm]) -> None:
    host = LockstepHost(algorithm, schedule_of(algorithm), params())
    run_rounds(host, 8)
    assert torch.allclose(host.params.mean(0), params().mean(0), atol=1e-5) is algorithm.keeps_mean
    assert_mixed_only(host)


@pytest.mark.slow
@with_gradients_or_displacements
@pytest.mark.parametrize("weighting", ["samples", "peers"])
def test_from_equal_models_the_mean_moves_by_the_weighted_mean_gradient(
    algorithm: type[Algorithm], weighting: str, with_displacements: bool
) -> None:
    with_displacements = with_displacements or algorithm.steps_locally
    start = params()[0].expand(N, D)
    host = LockstepHost(
        algorithm,
        schedule_of(algorithm),
        start,
        lr=0.5,
        batch_size=4,
        weighting=weighting,
        with_displacements=with_displacements,
    )
    host.run_round(3, varying_gradient)
    sums, counts = zip(*(varying_gradient(3, i, start[i]) for i in range(N)), strict=True)
    means = [g / n if n else torch.zeros(D) for g, n in zip(sums, counts, strict=True)]
    if weighting == "peers":
        # A peer without finished samples counts with a zero gradient. An all-reduce omits it instead.
        divisor = sum(n > 0 for n in counts) if algorithm.sums_gradients else N
        expected = torch.stack(means).sum(0) / divisor
    else:
        # The displacement of a peer is already proportional to its samples. So an all-reduce divides the sum by the number of peers.
        divisor = sum(counts) if algorithm.sums_gradients and not with_displacements else 4 * N
        expected = torch.stack(sums).sum(0) / divisor
    if algorithm.keeps_mean or algorithm.has_parameter_server:
        assert torch.allclose(host.params.mean(0), start[0] - 0.5 * expected, atol=1e-5)
        return
    divisors = [4 if weighting == "samples" else max(n, 1) for n in counts]
    local_steps = torch.stack([start[0] - 0.5 * g / n for g, n in zip(sums, divisors, strict=True)])
    assert is_in_hull(host.params, local_steps)


@pytest.mark.slow
@every_algorithm
def test_arrival_order_changes_no_bit(algorithm: type[Algorithm]) -> None:
    played = []
    for shuffle in (None, 1):
        host = LockstepHost(algorithm, schedule_of(algorithm), params(), shuffle=shuffle)
        for k in range(4):
            host.run_round(k, varying_gradient)
        played.append(host.params)
    assert torch.equal(played[0], played[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "n", "with_displacements"),
    [
        (algorithm, n, with_displacements)
        for algorithm, with_displacements in GRADIENTS_OR_DISPLACEMENTS
        for n in ((4,) if with_displacements else (2, 3))
    ],
)
def test_peers_find_the_minimum_of_quadratics(algorithm: type[Algorithm], n: int, with_displacements: bool) -> None:
    targets = params(7, n)

    def gradient(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
        return 4 * (x - targets[i]), 4

    start = (targets.mean(0) + 0.1).expand(n, D)
    # With local steps, these two mix with half the weights. Half the learning rate then gives the same fixed point.
    lr, rounds = (0.05, 120) if with_displacements and algorithm.name in ("dpsgd", "matcha") else (0.1, 60)
    host = LockstepHost(algorithm, schedule_of(algorithm, n), start, lr=lr, with_displacements=with_displacements)
    for k in range(rounds):
        host.run_round(k, gradient)
    if algorithm.keeps_mean or algorithm.has_parameter_server:
        assert torch.allclose(host.params.mean(0), targets.mean(0), atol=1e-2)
    else:
        assert is_in_hull(host.params, targets)
    assert (host.params - host.params.mean(0)).norm(dim=1).max() < 0.5


@pytest.mark.parametrize("name", ["dpsgd", "matcha"])
def test_models_do_not_oscillate_if_local_steps_almost_reach_the_minimum(name: str) -> None:
    """The mixing matrix of this ring has the eigenvalue -1/3. With the full weights, each round would multiply a difference by -1.23."""
    algorithm = ALGORITHMS[name]
    host = LockstepHost(algorithm, schedule_of(algorithm, 4, "ring"), params(n=4), lr=0.9, with_displacements=True)
    for k in range(30):
        host.run_round(k, lambda k, i, x: (4 * x, 4))
    assert host.params.norm() < 1e-3


@pytest.mark.slow
@every_algorithm
def test_an_algorithm_tolerates_exactly_the_losses_that_it_declares(algorithm: type[Algorithm]) -> None:
    rng = random.Random(4)
    lost = {(k, i, j) for k in range(30) for i in range(N) for j in range(i + 1, N) if rng.random() < 0.3}
    host = LockstepHost(algorithm, schedule_of(algorithm), params(), lost=lambda k, i, j: (k, i, j) in lost)
    if algorithm.delivery is Delivery.EVERY_MESSAGE:
        with pytest.raises(RoundBroken) as broken:
            run_rounds(host, 30)
        assert broken.value.reason == "deadline"
        return
    edges_lost = sum(len(update.lost) for k in range(30) for update in host.run_round(k, zero_gradient))
    assert edges_lost > 20
    assert_mixed_only(host, loses=True)


@pytest.mark.slow
@every_algorithm
def test_the_sample_clock_counts_samples(algorithm: type[Algorithm]) -> None:
    host = LockstepHost(algorithm, schedule_of(algorithm), params())
    for k in range(5):
        host.run_round(k, zero_gradient)
    for peer in host.peers:
        assert peer.state.samples_clock == 5 * 4 * N
        steps = (
            [] if algorithm.steps_locally else [4 * N * (k + 1) for k in range(5)]
        )  # with local steps, the algorithm does not use the optimizer
        if algorithm.has_parameter_server and peer.state.peer:
            steps = []
        assert peer.state.optimizer.clock == steps  # type: ignore[attr-defined]


@pytest.mark.slow
@every_algorithm
def test_the_sample_clock_is_equal_on_all_peers_although_they_finish_different_numbers_of_samples(
    algorithm: type[Algorithm],
) -> None:
    host = LockstepHost(algorithm, schedule_of(algorithm), params())
    last = 0
    for k in (0, 1, 2, 9):  # all peers miss rounds 3 to 8
        host.run_round(k, varying_gradient)
        clocks = {peer.state.samples_clock for peer in host.peers}
        assert len(clocks) == 1
        assert last < max(clocks) <= (k + 1) * 4 * N
        last = max(clocks)
    if not (algorithm.sums_gradients or algorithm.has_parameter_server):  # these algorithms count only finished samples
        assert last == 10 * 4 * N


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [a for a, with_displacements in GRADIENTS_OR_DISPLACEMENTS if with_displacements])
def test_with_displacements_the_algorithm_uses_no_optimizer(algorithm: type[Algorithm]) -> None:
    host = LockstepHost(algorithm, schedule_of(algorithm), params(), with_displacements=True)
    for k in range(5):
        host.run_round(k, varying_gradient)
    assert all(peer.state.optimizer.clock == [] for peer in host.peers)  # type: ignore[attr-defined]
    assert {type(peer.state.samples_clock) for peer in host.peers} == {int}


@pytest.mark.slow
@with_gradients_or_displacements
def test_a_round_without_finished_samples_only_mixes(algorithm: type[Algorithm], with_displacements: bool) -> None:
    def nothing(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
        return torch.zeros_like(x), 0

    host = LockstepHost(algorithm, schedule_of(algorithm), params(), with_displacements=with_displacements)
    for k in range(5):
        host.run_round(k, nothing)
    assert_mixed_only(host)
    assert all(peer.state.optimizer.clock == [] for peer in host.peers)  # type: ignore[attr-defined]


@pytest.mark.slow
@every_algorithm
def test_exchanges_with_a_peer_that_sends_nan_are_dropped(algorithm: type[Algorithm]) -> None:
    """The gradient of peer 2 is NaN, and all others are 0. So the model of peer 2 is NaN after the first round, and no other peer may
    average with it."""
    bad = 2

    def gradient(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
        return torch.full_like(x, torch.nan if i == bad else 0.0), 4

    start = params()[0].expand(N, D)
    others = [i for i in range(N) if i != bad]
    schedule = schedule_of(algorithm)
    host = LockstepHost(algorithm, schedule, start)
    if algorithm.delivery is Delivery.EVERY_MESSAGE:
        with pytest.raises(RoundBroken) as broken:
            host.run_round(0, gradient)
        assert broken.value.reason == "corrupt"
        return
    reasons: Counter[str] = Counter()
    for k in range(8):
        updates = host.run_round(k, gradient)
        assert torch.allclose(host.params[others], start[others], atol=1e-5)
        for i in range(N):
            plan = schedule.plan(k, i)
            dropped = set(plan.neighbors) if i == bad else {bad} & set(plan.neighbors)
            expected = (
                set() if algorithm.has_parameter_server and i else dropped
            )  # a worker reports no lost exchange if the parameter server refuses its gradient
            assert updates[i].lost.keys() == expected or (k == 0 and not updates[i].lost)
            reasons.update(updates[i].lost.values())
    assert reasons.keys() <= {"corrupt", "restarted"}
    assert reasons["corrupt"] >= 4
    if algorithm.has_parameter_server:
        assert torch.equal(host.params[bad], host.params[0]), "it has the model of the parameter server"
