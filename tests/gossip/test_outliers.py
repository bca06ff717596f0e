"""Tests that peers refuse outliers: models that differ from their own much more than usual.

Both peers of an exchange must make the same decision. A correct peer must be accepted again after some time.
"""

import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.algorithms.qg_dsgdm import QGDSGDm
from grapevine.gossip.core.algorithm import Algorithm, Delivery
from grapevine.gossip.core.outliers import CHANGES, CORRUPT, MULTIPLE, OUTLIER, PATIENCE, Outliers
from grapevine.wire.compression import PIECE
from tests.gossip.lockstep import LockstepHost
from tests.gossip.test_contract import WITH_ROUNDS, N, params, schedule_of, zero_gradient

D = 40


def at(distance: float) -> tuple[Tensor, Tensor]:
    """Return two vectors with this distance from each other. Their norms are at least 1."""
    own = torch.zeros(D)
    own[0] = 1.0
    other = own.clone()
    other[1] = distance
    return own, other


def used_to(distance: float) -> Outliers:
    """Return an `Outliers` that has accepted ten models of neighbour 3. Each had this distance from the peer's own model."""
    outliers = Outliers()
    for _ in range(10):
        assert outliers.refusal(3, *at(distance)) is None
    return outliers


def test_the_limit_is_a_multiple_of_the_median() -> None:
    outliers = used_to(0.5)
    assert outliers.refusal(3, *at(0.45 * MULTIPLE)) is None
    assert outliers.refusal(3, *at(0.55 * MULTIPLE)) == OUTLIER
    assert outliers.refusal(3, *at(0.1)) is None
    assert outliers.refusal(5, *at(0.55 * MULTIPLE)) is None, "another link has its own median"


def test_refusals_do_not_raise_the_limit() -> None:
    outliers = used_to(0.1)
    assert {outliers.refusal(3, *at(5.0)) for _ in range(100)} == {OUTLIER}


def test_distant_models_are_mixed_if_both_have_grown() -> None:
    outliers, grown = used_to(0.1), torch.full((D,), 10.0)
    assert [outliers.refusal(3, grown, -grown) for _ in range(2)] == [OUTLIER, None]


@pytest.mark.parametrize(
    ("far", "near", "quarantined", "copies"),
    [
        ([1, 2], [], [], True),
        ([1], [], [0], True),
        ([1], [], [], False),
        ([1, 2], [3], [], False),
        ([1, 2], [], [2], False),
    ],
)
def test_only_the_odd_one_out_copies_a_refused_model(
    far: list[int], near: list[int], quarantined: list[int], copies: bool
) -> None:
    outliers = Outliers()
    for _ in range(PATIENCE + 1):
        for j in far + near:
            outliers.refusal(j, *at(100.0 if j in far else 0.1))
        copy = outliers.take_healthy_model(0, quarantined.__contains__)
    assert (copy is not None) == copies
    assert copy is None or torch.equal(copy, at(100.0)[1])


def test_the_limit_of_a_new_link_depends_on_the_norm_of_the_smaller_model() -> None:
    outliers = used_to(0.1)
    outliers.forget(3)
    assert outliers.refusal(3, *at(0.9 * MULTIPLE)) is None
    for value in (1e4, 1e18):
        assert Outliers().refusal(3, torch.ones(D), torch.full((D,), value)) == OUTLIER
    assert Outliers().refusal(3, torch.ones(D), torch.full((D,), 1e30)) == CORRUPT, "its square is infinite"


@pytest.mark.parametrize("rounding", [0.0, 1e-7])
def test_differences_due_to_rounding_do_not_change_the_median(rounding: float) -> None:
    outliers = used_to(rounding)
    assert outliers.refusal(3, *at(0.1)) is None


def test_models_that_begin_at_zero_are_accepted_after_one_refusal() -> None:
    """The limit for a new neighbour depends on the norm of the smaller model. Only one of the two peers has made a step, so this norm is
    0."""
    outliers, moved = Outliers(), torch.ones(D)
    assert [outliers.refusal(3, torch.zeros(D), moved) for _ in range(3)] == [OUTLIER, None, None]


def test_a_difference_of_the_size_of_the_models_is_accepted_if_it_lasts() -> None:
    """After a peer has copied the model of its neighbour, both are nearly equal at first. So the next normal difference is much larger than
    usual."""
    outliers = used_to(0.001)
    assert outliers.refusal(3, *at(0.2)) is None
    assert [outliers.refusal(3, *at(each)) for each in (0.3, 4.1, 3.9)] == [OUTLIER, OUTLIER, None]


def test_a_second_vector_has_its_own_median() -> None:
    outliers = used_to(0.1)
    assert outliers.refusal(3, *at(9.0), CHANGES) is None
    assert outliers.refusal(3, *at(9.0)) == OUTLIER


@pytest.mark.parametrize("d", [1, 63, 1000, PIECE, 2 * PIECE + 17])
def test_both_ends_compute_the_same_bits_for_the_difference(d: int) -> None:
    x, y = torch.randn(2, d, generator=torch.Generator().manual_seed(d))
    found = []
    for own, other in ((x, y), (y, x)):
        outliers = Outliers()
        outliers.refusal(3, own, other)
        found.append(outliers.distance())
    assert found[0] == found[1] == pytest.approx(float((x - y).norm()), rel=1e-5)


#: (algorithm, format of the vectors): each algorithm that refuses outliers with its default format, and D-PSGD also with other formats.
COMBINATIONS: list[tuple[type[Algorithm], str]] = [
    *((a, a.wire_dtypes[0]) for a in WITH_ROUNDS if a.delivery is Delivery.EDGE_ATOMIC),
    *((DPSGD, wire) for wire in ("bf16", "int8", "top-k:0.1")),
]


@pytest.mark.slow
@pytest.mark.parametrize(("first", "value"), [(0, 1e4), (6, 1e4)])
@pytest.mark.parametrize(("algorithm", "wire"), COMBINATIONS, ids=[f"{a.name} {wire}" for a, wire in COMBINATIONS])
def test_a_single_extreme_vector_does_not_change_the_other_models(
    algorithm: type[Algorithm], wire: str, first: int, value: float
) -> None:
    """In one round, all elements of peer 2's model have an extreme value, and the other peers must not average with it. In the next round,
    peer 2 has its old model again. After some rounds, the others must average with it again."""
    host = LockstepHost(algorithm, schedule_of(algorithm), params(d=D), wire=wire)
    others = [i for i in range(N) if i != 2]
    for k in range(first + 12):
        before = host.params[2]
        if k == first:
            host.peers[2].state.params.fill_(value)
        updates = host.run_round(k, zero_gradient)
        edges = {(i, j): reason for i, update in enumerate(updates) for j, reason in update.lost.items()}
        assert all(edges.get((j, i)) == reason for (i, j), reason in edges.items()), (
            "both ends must make the same decision"
        )
        if k == first:
            host.peers[2].state.params.copy_(before)
        assert host.params[others].abs().max() < 5
    if algorithm.keeps_mean and algorithm is not QGDSGDm:  # the momentum of QG-DSGDm still contains the extreme value
        assert torch.allclose(host.params.mean(0), params(d=D).mean(0), atol=1e-4)
    spread = (host.params - host.params.mean(0)).norm()
    assert spread < 0.9 * (params(d=D) - params(d=D).mean(0)).norm(), "peer 2 is mixed again"
