"""Tests that a script is one more trainer of the algorithms, with real processes."""

import re
from pathlib import Path

import pytest
import torch

from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from tests.scripts.gossip.runs import check_same_model, run_local, samples
from tests.scripts.machines import Start

pytestmark = pytest.mark.processes

#: An ordinary loop with the model, the batches and the optimizer that a peer of the task has.
LIKE_A_TASK = """
import json
import sys

import torch

from grapevine.assembly.parts import make_shares, make_stream
from grapevine.options.config import validated
from grapevine.training.loading import load_task
from grapevine.training.task import build_model

peer, config = int(sys.argv[1].removeprefix("site=")), validated(json.loads(sys.argv[2]))
task = load_task(config.task)
data, model = task.train_data(), build_model(task, config.seed)
stream = make_stream(config, make_shares(config, task, data), peer)
optimizer = torch.optim.SGD(model.parameters(), config.lr)
for _ in range(config.max_rounds * config.local_steps):
    x, y = data[stream.next()]
    optimizer.zero_grad()
    task.loss(model(x), y).backward()
    optimizer.step()
torch.save(torch.nn.utils.parameters_to_vector(model.parameters()).detach(), "model.pt")
"""


@pytest.mark.smoke
def test_a_script_ends_with_the_mean_model_of_a_task(machine: Start, tmp_path: Path) -> None:
    options = {"algorithm": "dpsgd", "closing": "barrier", "seed": 3}
    config = validated({**options, "peers": 4, "chunks": 1, "max_rounds": 12, "partition": "shards"})
    simulation = Simulation(config, exact=True)
    first = simulation.models()[0].clone()
    simulation.run()
    expected = simulation.models().mean(0)

    (tmp_path / "like_a_task.py").write_text(LIKE_A_TASK)
    words = " ".join(f"--{name.replace('_', '-')} {value}" for name, value in options.items())
    run_local(
        machine, tmp_path, 4, f"{words} --partition own", config.model_dump_json(exclude_unset=True), "like_a_task.py"
    )
    assert (expected - first).norm() > 0.1
    assert (torch.load(tmp_path / "model.pt") - expected).norm() < 1e-4 * (expected - first).norm()


def test_sites_with_other_sizes_and_seeds_end_with_the_same_model(machine: Start, tmp_path: Path) -> None:
    outputs = run_local(machine, tmp_path, 3, "--algorithm dpsgd --partition own", "more=5 seeds=1")
    check_same_model(outputs)
    assert [len(samples(each)) for each in outputs] == [30, 45, 60]
    assert "contributes a batch to one in 2 steps" in outputs[0]
    assert not any("left out" in each or "forgotten" in each for each in outputs)


@pytest.mark.nightly
def test_a_slow_site_keeps_its_whole_batches(machine: Start, tmp_path: Path) -> None:
    outputs = run_local(machine, tmp_path, 2, "--partition own --closing first", "slow=1 epochs=2")
    assert samples(outputs[1]) == [16] * 20


@pytest.mark.nightly
def test_a_slow_machine_gets_smaller_parts(machine: Start, tmp_path: Path) -> None:
    outputs = run_local(machine, tmp_path, 2, "--algorithm dpsgd --split loader", "slow=1 sample=0.003 epochs=5")
    check_same_model(outputs)
    fast, slow = (sorted(samples(each))[25] for each in outputs)
    assert slow <= 4
    assert fast >= 12


@pytest.mark.nightly
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
def test_a_straggler_whose_parts_are_no_faster_skips_its_last_steps(
    algorithm: str, machine: Start, tmp_path: Path
) -> None:
    fast, slow = outputs = run_local(
        machine, tmp_path, 2, f"--algorithm {algorithm} --split loader", "fixed=1 sample=0.002 epochs=6"
    )
    check_same_model(outputs)
    skipped = re.search(r"skips its steps after step (\d+)", slow)
    assert skipped, slow
    assert 0 < int(skipped[1]) < 50
    assert len(samples(fast)) == len(samples(slow)) == 60
