"""Tests the random numbers of a task, for instance for dropout. They must differ between peers, and must be the same in the simulator.

They must not depend on the order in which peers compute.
"""

import threading

import numpy as np
import pytest
import torch
from torch import Tensor

from grapevine.sim.simulator import Simulation
from grapevine.training.chunks.accumulator import Accumulator, InFlight
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.chunks.trainer import Trainer
from grapevine.training.data.sampling import SampleStream
from grapevine.training.model.flat import FlatModel
from grapevine.training.stragglers import Slowness
from grapevine.training.task import build_model
from tests.daemon.rig import Rig, config
from tests.training.counting import NUM_SAMPLES, counting_worker
from tests.training.random_task import RandomTask

SAME = np.arange(4)


def _gradient_worker() -> LocalGradientWorker:
    task = RandomTask()
    return LocalGradientWorker(task, FlatModel(build_model(task, 0)), task.train_data())


def _stream(peer: int) -> SampleStream:
    return SampleStream(np.arange(40), seed=0, peer=peer, chunk_samples=4)


def _gradients(gradient_worker: LocalGradientWorker, order: list[int]) -> dict[int, Tensor]:
    return {peer: gradient_worker.compute(SAME, _stream(peer).seed).gradient.clone() for peer in order}


def test_peers_draw_different_numbers_in_any_order_of_computing() -> None:
    gradient_worker = _gradient_worker()
    forth, back = _gradients(gradient_worker, [0, 1, 2]), _gradients(gradient_worker, [2, 1, 0])
    assert all(torch.equal(forth[peer], back[peer]) for peer in range(3))
    assert not any(torch.equal(forth[i], forth[j]) for i, j in [(0, 1), (1, 2), (2, 0)])


def test_each_chunk_has_its_own_seed_also_after_it_is_put_back() -> None:
    stream = _stream(0)
    first = stream.seed
    chunk = stream.next()
    assert stream.seed != first
    stream.push_back(chunk)
    assert stream.seed == first


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
async def test_the_simulator_draws_the_same_numbers_as_the_daemon(algorithm: str) -> None:
    settings = config(
        algorithm=algorithm, closing="barrier", max_rounds=4, peers=3, task="tests.training.random_task:RandomTask"
    )
    rig = Rig(settings)
    await rig.run()
    simulated = Simulation(settings, exact=True)
    simulated.run()
    assert torch.equal(simulated.models(), torch.stack([peer.runner.master.params for peer in rig.peers]))


def _samples_of_first_round(round: int) -> list[int]:
    finished = threading.Semaphore(0)
    stream = SampleStream(np.arange(NUM_SAMPLES), seed=0, peer=0, chunk_samples=2)
    accumulator = Accumulator(NUM_SAMPLES, 2, InFlight.CARRY)
    trainer = Trainer(counting_worker(), stream, accumulator, Slowness(), 0.0, lambda event: finished.release())
    trainer.start()
    trainer.open(round, torch.zeros(NUM_SAMPLES), threading.Lock())
    assert all(finished.acquire(timeout=30) for _ in range(2))
    samples: list[int] = trainer.close(round, "test").grad_sum.nonzero().flatten().tolist()
    assert stream.position == 4 * (round + 1)
    assert trainer.stop(timeout=30)
    return samples


def test_a_peer_that_joins_late_does_not_start_with_the_first_samples() -> None:
    assert _samples_of_first_round(3) != _samples_of_first_round(0)
