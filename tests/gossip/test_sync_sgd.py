"""Tests synchronous SGD with a parameter server. It must make the same steps as SGD on one machine (CMU 10-425/625, lecture 24, algorithm
1).

With backup workers, the server does not wait for the slowest workers (Chen et al. 2017, arXiv 1604.00981).
"""

from functools import partial

import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms.sync_sgd import SyncSGD
from grapevine.gossip.core.algorithm import RoundBroken
from grapevine.options import methods
from tests.gossip.lockstep import LockstepHost
from tests.gossip.test_contract import params, schedule_of, zero_gradient
from tests.gossip.test_papers import pick

LR, D = 0.05, 7


def random_gradients(k: int, n: int, counts: list[int]) -> dict[int, tuple[Tensor, int]]:
    return {i: (torch.randn(D, generator=torch.Generator().manual_seed(100 * k + i)), counts[i]) for i in range(n)}


@pytest.mark.parametrize(("n", "head", "computes"), [(2, 0, True), (5, 3, True), (5, 0, False), (8, 7, False)])
@pytest.mark.parametrize("weighting", ["samples", "peers"])
def test_a_step_equals_that_of_a_single_machine(n: int, head: int, computes: bool, weighting: str) -> None:
    """The test computes the step of a single machine in float64: x <- x - lr * sum G / sum n. With weighting `peers`, the step uses the
    mean of the peers' mean gradients instead. All peers must have exactly the model of the parameter server."""
    host = LockstepHost(
        SyncSGD,
        schedule_of(SyncSGD, n, head=head),
        params(d=D)[0].expand(n, D),
        lr=LR,
        weighting=weighting,
        options=methods.SyncSGDOptions(head=head, head_computes=computes),
        shuffle=1,
    )
    x = host.params[0].double()
    for k in range(10):
        gradients = random_gradients(k, n, [(k * i) % 4 for i in range(n)])
        used = [(g.double(), count) for i, (g, count) in gradients.items() if count and (computes or i != head)]
        if used and weighting == "samples":
            x = x - LR * torch.stack([g for g, _ in used]).sum(0) / sum(count for _, count in used)
        elif used:
            x = x - LR * torch.stack([g / count for g, count in used]).mean(0)
        host.run_round(k, partial(pick, gradients))
        assert all(torch.equal(row, host.params[head]) for row in host.params)
    assert torch.allclose(host.params[0].double(), x, atol=1e-6)


@pytest.mark.parametrize("computes", [True, False])
@pytest.mark.parametrize("shuffle", [1, 2, 3])
def test_with_backup_workers_late_gradients_are_dropped_and_reported(computes: bool, shuffle: int) -> None:
    """In every round, two peers are late and have finished only a part of their batch. The step uses the mean gradient of the others. Each
    peer reports whether its samples were used."""
    n, backups, batch = 6, 2, 4
    host = LockstepHost(
        SyncSGD,
        schedule_of(SyncSGD, n),
        torch.zeros(n, D),
        lr=LR,
        batch_size=batch,
        weighting="samples",
        options=methods.SyncSGDOptions(head_computes=computes, backup_workers=backups),
        shuffle=shuffle,
    )
    x = torch.zeros(D, dtype=torch.float64)
    for k in range(12):
        late_peers = {1 + k % 5, 1 + (k + 2) % 5}
        counts = [(k + i) % batch if i in late_peers else batch for i in range(n)]
        gradients = random_gradients(k, n, counts)
        on_time = [i for i in range(n) if i not in late_peers and (computes or i)]
        x = x - LR * sum((gradients[i][0].double() for i in on_time), torch.zeros(D)) / (batch * len(on_time))
        updates = host.run_round(k, partial(pick, gradients))
        assert torch.allclose(host.params[3].double(), x, atol=1e-6)
        for i, update in enumerate(updates):
            assert update.dropped == (counts[i] if i in late_peers else 0)
            assert update.accumulated.num_samples == (batch if i in on_time else 0)


def test_with_backup_workers_the_last_gradients_are_dropped() -> None:
    n, batch = 5, 2
    host = LockstepHost(
        SyncSGD,
        schedule_of(SyncSGD, n),
        torch.zeros(n, D),
        batch_size=batch,
        weighting="samples",
        options=methods.SyncSGDOptions(head_computes=False, backup_workers=1),
        shuffle=4,
    )
    dropped = []
    for k in range(20):
        updates = host.run_round(k, partial(pick, random_gradients(k, n, [batch] * n)))
        assert sum(update.accumulated.num_samples for update in updates) == 3 * batch
        assert sum(update.dropped for update in updates) == batch
        dropped += [i for i, update in enumerate(updates) if update.dropped]
    assert len(set(dropped)) > 1


def test_a_worker_that_missed_the_parameters_skips_one_round() -> None:
    computed: list[tuple[int, int]] = []

    def gradient(k: int, i: int, x: Tensor) -> tuple[Tensor, int]:
        computed.append((k, i))
        return 4 * (x + 1), 4

    host = LockstepHost(
        SyncSGD, schedule_of(SyncSGD, 3), torch.zeros(3, D), lost=lambda k, i, j: (k, i, j) == (1, 0, 2), batch_size=4
    )
    updates = [host.run_round(k, gradient) for k in range(5)]
    assert updates[1][2].lost == {0: "declined"}
    assert updates[1][0].lost == {2: "deadline"}
    assert updates[1][2].dropped == 4
    assert updates[2][2].accumulated.close_reason == "missed"
    assert (2, 2) not in computed
    assert (3, 2) in computed
    assert all(torch.equal(row, host.params[0]) for row in host.params)


@pytest.mark.parametrize(("computes", "survives"), [(True, True), (False, False)])
def test_a_parameter_server_without_workers_continues_only_if_it_computes(computes: bool, survives: bool) -> None:
    host = LockstepHost(
        SyncSGD,
        schedule_of(SyncSGD, 3),
        torch.zeros(3, D),
        lost=lambda k, i, j: True,
        options=methods.SyncSGDOptions(head_computes=computes),
    )
    if survives:
        assert host.run_round(0, zero_gradient)[0].num_received == 0
        return
    with pytest.raises(RoundBroken) as broken:
        host.run_round(0, zero_gradient)
    assert broken.value.needs == "a worker"


def test_a_worker_that_loses_the_parameter_server_ends() -> None:
    host = LockstepHost(SyncSGD, schedule_of(SyncSGD, 3), torch.zeros(3, D), lost_at_one_end=lambda k, i, j: i == 1)
    host.peers[1].waits_whole_round_for = lambda peer: False  # type: ignore[method-assign]
    with pytest.raises(RoundBroken) as broken:
        host.run_round(0, zero_gradient)
    assert (broken.value.peer, broken.value.reason, broken.value.needs) == (0, "deadline", "its parameter server")
