"""Tests local steps: each peer makes several optimizer steps before an exchange. Real peers are compared with plain torch and the
simulator.

tests/daemon/test_training.py counts the samples of rounds that end early.
"""

import itertools
from functools import partial

import pytest
import torch
from torch import Tensor

from grapevine.assembly.parts import make_accumulator, make_optimizer, make_schedule, make_shares
from grapevine.daemon.parts import identity
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.core.algorithm import Optimizer
from grapevine.options import methods
from grapevine.options.config import Config
from grapevine.sim.simulator import Simulation
from grapevine.training.chunks.accumulator import Accumulator, InFlight, LocalSteps
from grapevine.training.data.sampling import SampleStream
from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.task import OPTIMIZERS, build_model
from grapevine.transport.handshake import check_hello
from tests.daemon.rig import Rig, config


class Copies:
    """Trains one copy of the model for each peer, with the samples of this peer and without exchanges. The tests compare real peers with
    it."""

    def __init__(self, settings: Config) -> None:
        self.task, self.settings = load_task(settings.task), settings
        self.models = [FlatModel(build_model(self.task, settings.seed)) for _ in range(settings.peers)]
        self._optimizers = [OPTIMIZERS[settings.optimizer](m.parameters(), settings.lr) for m in self.models]
        data = self.task.train_data()
        self._data = data.tensors  # type: ignore[attr-defined]
        shares = make_shares(settings, self.task, data)
        size = settings.batch_size
        self._streams = [SampleStream(share, settings.seed, i, size) for i, share in enumerate(shares)]

    @property
    def params(self) -> Tensor:
        """The models of all copies [n, d]."""
        return torch.stack([m.vector for m in self.models])

    def set(self, params: Tensor) -> None:
        for model, vector in zip(self.models, params, strict=True):
            model.vector.copy_(vector)

    def train(self, steps: int) -> None:
        inputs, targets = self._data
        for model, optimizer, stream in zip(self.models, self._optimizers, self._streams, strict=True):
            for _ in range(steps):
                rows = torch.from_numpy(stream.next())
                optimizer.zero_grad()
                self.task.loss(model.module(inputs[rows]), targets[rows]).backward()  # type: ignore[no-untyped-call]
                optimizer.step()


def final_models(rig: Rig) -> Tensor:
    return torch.stack([peer.runner.master.params for peer in rig.peers])


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "weighting"), [("momentum", "peers"), ("adam", "samples")])
async def test_ring_all_reduce_is_the_mean_of_independently_trained_copies(optimizer: str, weighting: str) -> None:
    settings = config(
        algorithm="ring-all-reduce",
        closing="barrier",
        chunks=2,
        local_steps=4,
        max_rounds=3,
        optimizer=optimizer,
        weighting=weighting,
    )
    rig = Rig(settings)
    summaries = await rig.run()
    copies = Copies(settings)
    for _ in range(3):
        copies.train(4)
        assert (copies.params[0] - copies.params[1]).norm() > 1e-3
        copies.set(copies.params.mean(0).expand_as(copies.params))
    torch.testing.assert_close(final_models(rig), copies.params, rtol=2e-5, atol=2e-6)
    assert torch.equal(final_models(rig)[0].expand_as(final_models(rig)), final_models(rig)), "bit-equal on all peers"
    assert [(s.rounds, s.chunks, s.samples) for s in summaries] == [(3, 3 * 8, 3 * 32)] * 4
    assert all(s.finished_fraction == 1.0 for s in summaries)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{"algorithm": "dpsgd"}, {"algorithm": "matcha", "topology": "complete", "budget": 0.4}]
)
@pytest.mark.parametrize("order", ["auto", "mix-first"])
async def test_gossip_mixes_the_models_after_or_before_the_displacement(options: dict[str, object], order: str) -> None:
    """The test computes X(k+1) = W(k) (X(k) + Delta(X(k))), or (I + W(k)) X(k) / 2 + Delta(X(k)) for mix-first. X(k) has the models at the
    beginning of round k, W(k) the weights for averaging them, and Delta(X(k)) their changes by the local steps."""
    settings = config(
        **options, closing="barrier", chunks=1, local_steps=3, max_rounds=4, optimizer="momentum", mixing_order=order
    )
    rig = Rig(settings)
    await rig.run()
    copies, schedule = Copies(settings), make_schedule(settings)
    for k in range(4):
        before = copies.params
        copies.train(3)
        moved = copies.params.clone()
        sent = before / 2 if order == "mix-first" else copies.params
        for i in range(4):
            plan = schedule.plan(k, i)
            for j, weight in zip(plan.neighbors, plan.weights, strict=True):
                moved[i] += weight * (sent[j] - sent[i])
        copies.set(moved)
    torch.testing.assert_close(final_models(rig), copies.params, rtol=2e-5, atol=2e-6)


@pytest.mark.slow
async def test_one_local_step_of_plain_sgd_is_a_step_with_the_mean_gradient(monkeypatch: pytest.MonkeyPatch) -> None:
    """One local step changes the model by -lr times the mean gradient. So the models must be the same as without local steps, except for
    rounding."""
    settings = config(algorithm="ring-all-reduce", closing="barrier", max_rounds=5, weighting="samples")
    expected = Rig(settings)
    await expected.run()

    def one_local_step(config: Config, start: Tensor, optimizer: partial[Optimizer], **_: bool) -> Accumulator:
        y = start.clone()
        local = LocalSteps(
            y,
            optimizer(y),
            steps=1,
            batch_chunks=config.chunks,
            batch_size=config.batch_size,
            weighting="samples",
            num_peers=config.peers,
        )
        return Accumulator(y.numel(), config.chunks, InFlight(config.in_flight), local)

    monkeypatch.setattr("grapevine.assembly.training.make_accumulator", one_local_step)
    rig = Rig(settings)
    await rig.run()
    torch.testing.assert_close(final_models(rig), final_models(expected), rtol=1e-5, atol=1e-6)


def test_one_local_step_needs_no_copy_of_the_model() -> None:
    settings, task = config(), load_task(config().task)
    model = FlatModel(build_model(task, 0))
    make = partial(make_optimizer, settings, task, model)
    assert make_accumulator(settings, model.vector, make).local_params is None


VARIANTS: dict[str, dict[str, object]] = {
    "adam and non-iid data": {
        "task": "digits",
        "optimizer": "adam",
        "lr": 0.001,
        "partition": "shards",
        "in_flight": "redo",
        "weighting": "samples",
        "peers": 3,
    },
    "batchnorm": {"task": "tests.daemon.tasks:Averaged", "optimizer": "momentum"},
    "slow, with a network": {"straggler": ("1=3x", "all=exp:0.5"), "scenario": "wan", "chunk_seconds": 0.0005},
}


#: The algorithms with local steps. Those that differ from their parent class only in the schedule are left out.
LOCAL = [
    n
    for n, a in ALGORITHMS.items()
    if issubclass(methods.METHODS[n], methods.LocalStepsOptions) and a.__base__ not in ALGORITHMS.values()
]


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "variant"), list(zip(LOCAL, itertools.cycle(VARIANTS), strict=False)))
async def test_the_simulator_ends_with_the_same_bits(algorithm: str, variant: str) -> None:
    """Here, each peer makes three steps in each round. tests/sim/test_agreement.py tests every algorithm with every variant and one
    step."""
    values = {"closing": "barrier", "chunks": 2, "max_rounds": 3, "local_steps": 3, **VARIANTS[variant]}
    settings = config(algorithm=algorithm, **values)
    rig = Rig(settings)
    real = await rig.run()
    simulated = Simulation(settings, exact=True)
    simulated.run()
    assert torch.equal(simulated.models(), final_models(rig))
    for mine, theirs in zip(simulated.summaries(), real, strict=True):
        for name in ("rounds", "chunks", "samples", "finished_fraction", "rounds_by_reason"):
            assert mine[name] == getattr(theirs, name)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["slowmo", "diloco"])
@pytest.mark.parametrize("steps", [1, 3])
def test_an_outer_step_with_learning_rate_one_and_no_momentum_is_local_sgd(algorithm: str, steps: int) -> None:
    """Local SGD means that the peers average their models after some local steps. With several steps, the models must be exactly equal,
    also with batch normalisation and in rounds that end early. With one step, they may differ by rounding errors."""
    task, closing = ("Averaged", "first") if steps > 1 else ("Linear", "barrier")
    values = {
        "task": f"tests.daemon.tasks:{task}",
        "local_steps": steps,
        "straggler": ("0=3x",),
        "max_rounds": 3,
        "chunk_seconds": 0.01,
    }
    outer = Simulation(config(algorithm=algorithm, outer_lr=1.0, outer_momentum=0.0, closing=closing, **values))
    plain = Simulation(config(algorithm="ring-all-reduce", closing=closing, **values))
    outer.run()
    plain.run()
    assert outer.samples() == plain.samples()
    if steps > 1:
        assert torch.equal(outer.models(), plain.models())
    else:
        torch.testing.assert_close(outer.models(), plain.models(), rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "policy"),
    list(zip(LOCAL, itertools.cycle([("first", "carry"), ("quorum", "redo"), ("deadline", "drain")]), strict=False)),
)
def test_fused_local_steps_give_the_same_models_up_to_rounding(algorithm: str, policy: tuple[str, str]) -> None:
    """By default, the simulator computes all samples of a step at once. With `exact`, it computes them in chunks like a real peer. The
    models may only differ by rounding errors. One peer is a straggler, so some rounds end early."""
    closing, in_flight = policy
    settings = config(
        algorithm=algorithm,
        closing=closing,
        in_flight=in_flight,
        local_steps=3,
        straggler=("0=3x", "all=exp:0.5"),
        chunk_seconds=0.01,
        max_rounds=5,
    )
    exact, fused = Simulation(settings, exact=True), Simulation(settings)
    exact.run()
    fused.run()
    torch.testing.assert_close(fused.models(), exact.models(), rtol=1e-3, atol=1e-4)
    assert not torch.equal(fused.models(), exact.models())
    assert fused.event_queue.now == exact.event_queue.now
    assert exact.curve[-1].loss < 0.95 * exact.curve[0].loss


def test_the_slowness_of_a_device_does_not_depend_on_local_steps() -> None:
    """The device draws a random slowness for each batch. So twelve batches must take the same time in twelve rounds and in four."""
    ends = []
    for steps in (1, 3):
        settings = config(
            task="timing",
            closing="barrier",
            straggler=("0=10x", "0=exp:1"),
            chunk_seconds=0.01,
            local_steps=steps,
            max_rounds=12 // steps,
            mixing_order="mix-first",  # so that the exchanges take no time
        )
        run = Simulation(settings)
        run.run()
        ends.append(run.event_queue.now)
    assert ends[0] == pytest.approx(ends[1])


def test_peers_with_different_local_steps_refuse_each_other() -> None:
    settings = [config(local_steps=steps) for steps in (1, 3)]
    mine, theirs = (identity(settings[i], i, make_schedule(settings[i]), "same") for i in range(2))
    found = check_hello(mine, theirs, 1)
    assert found is not None
    assert found.field == "--local-steps"
