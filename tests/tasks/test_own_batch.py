"""Tests a peer that has joined with a batch size of its own. The peers run in virtual time."""

import io
import json
from typing import ClassVar

import pytest
import torch
from rich.console import Console
from torch import Tensor, nn

from grapevine.cli import join
from grapevine.cli.options import load_config
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import Config, validated
from grapevine.system.exit_codes import ConfigError
from grapevine.tasks.parts import assemble
from grapevine.tasks.peer import TaskPeer
from grapevine.training.chunks.own_batch import OwnBatchPlanner
from grapevine.training.chunks.passes import PACE_ROUNDS, Splitting
from tests.daemon.rig import Rig, config
from tests.daemon.tasks import NUM_INPUTS, Linear
from tests.virtual.loop import VirtualLoop
from tests.virtual.trainer import run_peers

BATCH = 32


class Measured(Linear):
    """Records its largest batch, also of checks and evaluations."""

    repeatable: ClassVar[bool] = True
    largest: ClassVar[list[int]] = [0]

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        Measured.largest[0] = max(Measured.largest[0], len(targets))
        return super().loss(outputs, targets)


class Padded(Linear):
    """Its loss ignores some samples, as that of a language model ignores padding."""

    def model(self) -> nn.Module:
        return nn.Linear(NUM_INPUTS, 2)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, (targets > 5).long().masked_fill(targets < -3, -100))


class Contrastive(Linear):
    """Its loss grows with the batch size."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        distances = (outputs.reshape(-1, 1) - targets.reshape(1, -1)).abs()
        return nn.functional.cross_entropy(-distances, torch.arange(len(targets)))


def options(**values: object) -> Config:
    return config(**{"peers": 2, "batch_size": BATCH, "chunks": 0, "chunk_seconds": 0.01, "max_rounds": 30, **values})


def run(settings: Config, size: int) -> list[TaskPeer]:
    """Run a host, and a friend with this batch size."""

    async def main(loop: VirtualLoop) -> list[TaskPeer]:
        rig = Rig(settings, configs={1: settings.with_own_batch_size(size)}).build()
        for peer in rig.peers:
            peer.prepare()
        await rig.run()
        return rig.peers

    return run_peers(main)


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 12])
@pytest.mark.parametrize(
    "values",
    [
        {"algorithm": "shared-batch"},
        {"closing": "barrier"},
        {"closing": "barrier", "local_steps": 2},
        {"closing": "barrier", "batch_size": 37},
        {"closing": "barrier", "task": f"{__name__}:Padded"},
    ],
    ids=str,
)
def test_a_smaller_batch_does_not_change_the_model(values: dict[str, object], size: int) -> None:
    usual, own = (run(options(**values), each)[0].final_model()[0] for each in (options(**values).batch_size, size))
    torch.testing.assert_close(own, usual)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "matcha", "ring-all-reduce"])
def test_a_slow_friend_with_a_small_batch_cuts_no_round_short(algorithm: str) -> None:
    settings = options(algorithm=algorithm, straggler=("1=2x",))
    (usual, _), (host, friend) = run(settings, BATCH), run(settings, 4)
    assert host.runner.totals.samples == 30 * BATCH
    assert friend.runner.totals.samples >= 0.9 * 30 * BATCH / 2
    assert host.seconds() == pytest.approx(usual.seconds(), rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("values", [{}, {"algorithm": "ring-all-reduce", "weighting": "samples"}], ids=str)
def test_a_fast_friend_with_a_large_batch_is_counted_by_its_samples(values: dict[str, object]) -> None:
    settings = options(straggler=("0=4x",), max_rounds=None, max_samples=200 * BATCH, **values)
    host, friend = run(settings, 4 * BATCH)
    totals = host.runner.totals, friend.runner.totals
    assert totals[0].samples >= 0.9 * BATCH * totals[0].rounds
    assert totals[1].samples >= 0.9 * 4 * BATCH * totals[1].rounds
    assert totals[0].samples + totals[1].samples == pytest.approx(200 * BATCH, abs=10 * BATCH)
    assert host.parts.algorithm.state.samples_clock == friend.parts.algorithm.state.samples_clock
    assert totals[1].weight / totals[1].samples == pytest.approx(totals[0].weight / totals[0].samples, rel=0.1)
    assert not any(peer.control.coordination.members.own.is_quarantined for peer in (host, friend))
    assert json.loads(friend.invitation().options)["batch_size"] == BATCH


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 12])
@pytest.mark.parametrize("values", [{"algorithm": "shared-batch"}, {}, {"closing": "barrier"}, {"chunks": 2}], ids=str)
def test_no_pass_exceeds_a_smaller_batch(values: dict[str, object], size: int) -> None:
    settings = options(task=f"{__name__}:Measured", max_rounds=3, **values).with_own_batch_size(size)

    async def main(loop: VirtualLoop) -> None:
        rig = Rig(settings).build()
        for peer in rig.peers:
            peer.prepare()
        await rig.run()

    Measured.largest[0] = 0
    run_peers(main)
    assert 0 < Measured.largest[0] <= size


@pytest.mark.slow
def test_a_smaller_batch_does_not_change_a_contrastive_test_loss() -> None:
    peers = run(options(task=f"{__name__}:Contrastive", max_rounds=3, chunks=8), 4)
    model = peers[0].final_model()[0]
    host, friend = (peer.validator.validate_final(model, 3, 0, lambda: False).loss for peer in peers)
    assert friend == pytest.approx(host)
    assert peers[1].make_evaluator().test(model, lambda: False)[0] == pytest.approx(host)


@pytest.mark.slow
@pytest.mark.parametrize("values", [{}, {"algorithm": "ring-all-reduce"}, {"chunks": 2}], ids=str)
def test_a_smaller_batch_is_refused_if_it_changes_the_loss(values: dict[str, object]) -> None:
    with pytest.raises(ConfigError, match="--batch-size 8 splits the run's batch of 32, which changes the gradient"):
        run(options(task=f"{__name__}:Contrastive", **values), 8)


def test_a_pass_exceeds_the_batch_of_the_run_only_while_it_ends_in_time() -> None:
    planner, sizes = OwnBatchPlanner(Splitting.IF_EQUAL_AND_SLOW, 8, 32), []
    for finished in (*[32] * PACE_ROUNDS, 0):
        planner.round_closed(finished)
        sizes.append(planner.chunks)
    assert sizes == [*[8] * (PACE_ROUNDS - 1), 32, 8]


def test_a_peer_with_memory_for_one_gradient_still_computes_the_batch_of_the_run() -> None:
    planner = OwnBatchPlanner(Splitting.IF_EQUAL_AND_SLOW, 8, 2)
    assert planner.chunks == 2
    planner.stop_splitting()
    assert planner.chunks == 8


@pytest.mark.parametrize(
    "values", [{"algorithm": "shared-batch"}, {"partition": "own"}, {"local_steps": 2}, {"weighting": "peers"}], ids=str
)
def test_a_larger_batch_is_refused_where_samples_would_not_count_equally(values: dict[str, object]) -> None:
    [(name, value)] = values.items()
    with pytest.raises(ConfigError, match=f"batch of 32 samples, because --{name.replace('_', '-')} is {value}"):
        options(**values).with_own_batch_size(64)


def test_a_batch_that_is_too_small_for_batch_norm_is_refused() -> None:
    with pytest.raises(ConfigError, match="BatchNorm"):
        assemble(options(task="tests.daemon.tasks:Averaged").with_own_batch_size(1), 1, lambda event: None)


@pytest.mark.parametrize(("typed", "size"), [({}, 0), ({"batch_size": 64}, 0), ({"batch_size": 13}, 13)])
def test_join_keeps_the_batch_size_of_the_run(typed: dict[str, object], size: int) -> None:
    own, out = load_config(typed, None, selects=False), io.StringIO()
    assert "batch_size" not in join._own_options(own, None, None, None)
    joined = join._with_own_batch(validated({"batch_size": 64}), own, Reporter(Console(file=out, width=200)))
    assert (joined.batch_size, joined.own_batch_size) == (64, size)
    assert ("passes of at most 13" in out.getvalue()) == bool(size)
