"""Tests `grapevine.join` with real processes."""

import re
from pathlib import Path

import pytest
import torch

import grapevine
from grapevine.channel.events import ClusterStarted
from grapevine.launch.slots.start import InvitationAnswer, Place, take_slot
from grapevine.security.keyring import new_keyring
from grapevine.sites.core.optimizers import without_wrapper
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.version import __version__
from grapevine.wire.gossip_pb2 import Invitation, StatusReply
from tests.ports import free_address
from tests.scripts.loader.commands import JOIN
from tests.scripts.machines import Machine, Start

#: A training loop without a DataLoader. The data of each machine determine only one of two weights, so the machines must train together.
LOOP = """
import sys
import time

import torch
from tests.scripts.programs import open_end

address, number, steps, width = sys.argv[1], *map(int, sys.argv[2:])
torch.manual_seed(number)
model = torch.nn.Linear(width, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
x = torch.zeros(4096, width)
x[:, number] = torch.randn(4096)
with join(model, optimizer, address.split(","), min_peers=2 - number // 2, metrics_port=-1) as cluster:
    for step in range(steps):
        rows = torch.randint(len(x), (32,))
        optimizer.zero_grad()
        loss = (model(x[rows])[:, 0] - 2 * x[rows, 0] + 3 * x[rows, 1]).square().mean()
        loss.backward()
        optimizer.step()
        cluster.step(samples=32, loss=loss.item())
        time.sleep(0.02)
        open_end.reach(step + 1)
print("weights", *model.weight[0].tolist())
"""


@pytest.fixture
def start(machine: Start, tmp_path: Path) -> Start:
    """Return a function that starts the loop as a process."""
    (tmp_path / "loop.py").write_text(JOIN + LOOP)
    return lambda address, number, steps, width=3, hold="": machine(
        "loop.py", address, *map(str, (number, steps, width)), HOLD=hold
    )


def weights(loop: Machine) -> list[float]:
    """Wait for the end of a loop, and return the weights that its last line contains."""
    name, *found = loop.finish().splitlines()[-1].split()
    assert name == "weights"
    return [float(weight) for weight in found]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(200)
def test_the_first_machine_is_killed_and_finds_the_cluster_again(start: Start) -> None:
    """The other machine goes on meanwhile, and also after the end of the first one. Each has the data for one of its weights.

    All machines listen on the same port. So the first machine can find the others if it knows only their hosts."""
    port = free_address().rpartition(":")[2]
    addresses = f"127.0.0.2:{port},127.0.0.1:{port}"
    first = start(addresses, 0, 100_000, hold="60")
    assert first.wait_for_event(ClusterStarted).address == f"127.0.0.2:{port}"
    second = start(addresses, 1, 100_000)
    with first.held():
        first.kill()
    second.wait_for_marks("step", 20)
    found = weights(start(addresses, 0, 120))
    assert found[:2] == pytest.approx([2, -3], abs=0.1)
    second.wait_for_marks("step", 50)
    second.wait_for("connected to no other peer now")


@pytest.mark.nightly
@pytest.mark.processes
def test_a_machine_with_another_model_is_refused(start: Start) -> None:
    address = free_address()
    first = start(address, 0, 60)
    first.wait_until_member()
    second = start(address, 1, 60, width=4)
    errors = second.finish(1)
    assert "parameter 0 has the shape [1, 4] here, and [1, 3] on the other peer; run the same script" in errors
    assert weights(first)[0] == pytest.approx(2, abs=0.1)


def test_a_script_does_not_join_peers_that_train_a_task() -> None:
    answer = InvitationAnswer(
        new_keyring(),
        StatusReply(task="digits", num_peers=32),
        Invitation(release=__version__, options="{}", empty_slots=[1]),
    )
    sentence = "train the task 'digits', not a script; to join them: grapevine join"
    with pytest.raises(Fatal, match=sentence) as refused:
        take_slot("10.0.0.1:7000", answer, set(), {}, Place("10.0.0.1:7000"))
    assert refused.value.code is ExitCode.REFUSED


def test_a_script_does_not_join_another_version_of_grapevine() -> None:
    answer = InvitationAnswer(new_keyring(), StatusReply(), Invitation(release="7.0"))
    with pytest.raises(Fatal, match=f"the peer at 127.0.0.1:7000 has Grapevine 7.0 instead of {__version__}"):
        take_slot("127.0.0.1:7000", answer, set(), {}, Place("127.0.0.1:7000"))


def test_the_optimizers_of_frameworks_are_unwrapped() -> None:
    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
    wrapper = type("LightningSGD", (), {"__module__": "lightning.pytorch.core.optimizer", "optimizer": optimizer})()
    assert without_wrapper(wrapper) is without_wrapper(optimizer) is optimizer


def test_a_part_of_a_batch_is_the_whole_batch_outside_a_cluster() -> None:
    batch = [1, 2, 3]
    assert grapevine.part(batch) is batch


#: Prints the size of each batch, and the weight after its step. The machines have different gradients.
OPTIONS = """
import sys
import time

import torch
from torch.utils.data import DataLoader

model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with join(model, optimizer, sys.argv[1], min_peers=2, metrics_port=-1, whole_batches=True, local_steps=3):
    for batch in DataLoader(torch.full((64, 1), 1.0 + 2 * int(sys.argv[2])), batch_size=8):
        time.sleep(0.05)
        optimizer.zero_grad()
        model(batch).mean().backward()
        optimizer.step()
        print("weights", len(batch), model.weight.item())
print("weights", len(batch), model.weight.item())
"""


@pytest.mark.nightly
@pytest.mark.processes
def test_a_loop_can_make_local_steps_with_whole_batches(start: Start, tmp_path: Path) -> None:
    (tmp_path / "loop.py").write_text(JOIN + OPTIONS)
    address = free_address()
    outputs = [re.findall("weights .*", loop.finish()) for loop in [start(address, i, 0) for i in (0, 1)]]
    assert [line.split()[1] for lines in outputs for line in lines] == ["8"] * 18
    assert [step for step, (one, other) in enumerate(zip(*outputs, strict=True), 1) if one == other] == [3, 6, 9]


#: Starts the hooks in the middle of a step and of an epoch, and does not name its optimizer. It must reach the model of one machine.
LATE_HOOKS = """
import contextlib
import copy
import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

from grapevine.scripts.runtime.step_gradients.hooks import Gradients

Gradients.register = lambda *_: None
torch.manual_seed(0)
x = torch.randn(80, 3)
loader, first = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8), torch.nn.Linear(3, 1)
unused = torch.nn.BatchNorm1d(3)


def train(is_shared):
    model, sizes = copy.deepcopy(first), []
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    with contextlib.ExitStack() as joined:
        for _ in range(2):
            for batch in loader:
                if is_shared and not sizes:
                    cluster = joined.enter_context(grapevine.join(model, optimizer, sys.argv[1], min_peers=2, metrics_port=-1))
                inputs, targets = grapevine.part(batch)
                assert not is_shared or cluster._engine.batches.min_samples == 2
                sizes.append(len(inputs))
                time.sleep(0.02 * len(inputs) * is_shared)
                optimizer.zero_grad()
                (model(inputs) - targets).square().mean().backward()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
    return model.weight, sizes


(alone, _), (shared, sizes) = train(False), train(True)
assert torch.allclose(alone, shared, atol=1e-5) and max(sizes[2:]) < 8, (alone, shared, sizes)
print("weights", *shared[0].tolist())
"""


@pytest.mark.slow
@pytest.mark.processes
def test_the_hooks_can_start_at_the_first_part_of_a_batch(start: Start, tmp_path: Path) -> None:
    (tmp_path / "loop.py").write_text(JOIN + LATE_HOOKS)
    address = free_address()
    first = start(address, 0, 0)
    first.wait_until_member()
    assert weights(start(address, 1, 0)) == weights(first)
