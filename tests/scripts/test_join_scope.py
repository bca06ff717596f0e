"""`grapevine.join` sends and overwrites only what is passed to it or trained in its block."""

import copy
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import grapevine
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.scripts.forward.hooks.recovery.state import TrainingObjects, read_state, restore_state
from grapevine.scripts.runtime.loader.position import ShardPosition
from grapevine.scripts.runtime.recovery.inventory import Inventory, Trained
from grapevine.scripts.runtime.state import training_state
from grapevine.scripts.runtime.state.model_buffers import ModelBuffers
from grapevine.scripts.runtime.state.scope import JoinScope
from grapevine.scripts.runtime.state.weights import exported
from grapevine.sites.core.daemon_connection import ClusterError
from tests.ports import free_address
from tests.scripts.machines import Start

SECRET = 1234.5678


def network(value: float | None = None) -> nn.Module:
    model = nn.Sequential(nn.Linear(3, 7), nn.BatchNorm1d(7))
    if value is not None:
        for each in model.state_dict().values():
            each.fill_(value)
    return model


def packed(state: Any) -> bytes:
    return pack_tree(state).numpy().tobytes()


@pytest.mark.slow
def test_no_state_contains_unrelated_tensors() -> None:
    model, other = network(), network(SECRET)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    held: list[Any] = [nn.Sequential(model, other), copy.deepcopy(other.state_dict()), torch.tensor(SECRET)]
    scope = JoinScope([model], [optimizer])
    inventory, data, probe = Inventory(), torch.full((4,), SECRET), torch.zeros(3)
    inventory.shard = lambda: ShardPosition(1, 1, 8, 0)
    with scope.active(), scope.tracking_followers(), scope.keeping_results_private():
        inventory.begin()
        held.append([torch.ones(1), data[1:], next(other.children())(probe)])
        held += [network(SECRET), other.state_dict(), [*model.parameters(), *other.parameters()]]
        best_loss = torch.tensor(0.5)
        optimizer.step()
        variables = inventory.read(Trained([optimizer]))
        assert any(each.data_ptr() == best_loss.data_ptr() for each in variables["tensors"])
        assert exported(model.parameters(), 1)["names"].keys() == model.state_dict().keys()
        for state in (
            variables,
            read_state(TrainingObjects([optimizer], [model], [], inventory), is_final=False),
            training_state.read_state([optimizer], [], ModelBuffers()),
        ):
            assert torch.tensor(SECRET).numpy().tobytes() not in packed(state)


@pytest.mark.slow
def test_a_state_restores_followers_but_no_unrelated_model() -> None:
    model, another = network(), network(1.0)
    ema, optimizer = copy.deepcopy(model), torch.optim.SGD(model.parameters(), 0.1)
    training, scope = TrainingObjects([optimizer], [model], [], Inventory()), JoinScope([model], [optimizer])
    with scope.active(), scope.tracking_followers():
        best = copy.deepcopy(model)
        optimizer.step()
        weights = [next(each.parameters()).data for each in (another, ema, best)]
        weights[1].fill_(2.0)
        weights[2].fill_(3.0)
        saved = packed(read_state(training, is_final=True))
        for each in weights[1:]:
            each.fill_(4.0)
        restore_state(training, unpack_tree(saved))
    assert [each.mean().item() for each in weights] == [1.0, 2.0, 3.0]


def test_the_model_must_be_a_module() -> None:
    optimizer: Any = torch.optim.SGD(network().parameters())
    with pytest.raises(ClusterError, match="or a list of them, not SGD"):
        grapevine.join(optimizer, optimizer, free_address())


#: Has no seed, so each peer begins with different models.
PROGRAM = """
import copy, json, sys, time, torch, grapevine
from torch import nn

class Slow(nn.Linear):
    def forward(self, x):
        time.sleep(0.003 * len(x))
        return super().forward(x)

model, teacher = Slow(3, 2), nn.Linear(3, 2)
other = nn.Sequential(Slow(3, 2), nn.BatchNorm1d(2)).eval()
other[1].running_mean.normal_()
both, ema, backup = nn.ModuleList([model, other]), copy.deepcopy(model), copy.deepcopy(model)
shadow = [each.detach().clone() for each in model.parameters()]
optimizer, unused = (torch.optim.SGD(each.parameters(), 0.1) for each in (model, other))
probe, options = torch.randn(2, 3), json.loads(sys.argv[2])
private = [*other.state_dict().values(), *backup.state_dict().values(), probe]
before, expected = [each.tolist() for each in private], other(probe).tolist()
results = []
with grapevine.join([model, teacher], optimizer, sys.argv[1], min_peers=2, metrics_port=-1, **options):
    for x in torch.utils.data.DataLoader(torch.randn(256, 3), 16):
        with torch.no_grad():
            target = teacher(x)
        optimizer.zero_grad()
        (model(x) - target).square().mean().backward()
        results.append(other(probe))
        other[0].weight.detach().numpy()
        optimizer.step()
        for one, two, new in zip(ema.parameters(), shadow, model.parameters()):
            one.data.lerp_(new.data, 0.1), two.lerp_(new.data, 0.1)
assert before == [each.tolist() for each in private] and all(each.tolist() == expected for each in results)
common = [model.weight, teacher.weight] + ([] if options else [ema.weight, shadow[0]])
print("RESULT", torch.cat(common).flatten().tolist())
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("options", [{}, {"split": "loader"}, {"algorithm": "dpsgd", "peers": 2}], ids=str)
def test_peers_share_only_the_passed_models(machine: Start, tmp_path: Path, options: dict[str, object]) -> None:
    (tmp_path / "train.py").write_text(PROGRAM)
    words = "train.py", free_address(), json.dumps(options)
    peers = [machine(*words), machine(*words)]
    outputs = [each.finish() for each in peers]
    one, other = (json.loads(each.printed("(?<=RESULT ).*")) for each in peers)
    assert one == pytest.approx(other, abs=1e-5), outputs


#: Passes only the generator. Each peer also trains alone, for the right result. Only the second one calls its unrelated model.
GAN = """
import contextlib, copy, sys, time, torch, grapevine
from torch import nn

address, seed, order = sys.argv[1:]

class Slow(nn.Linear):
    def forward(self, x):
        time.sleep(0.003 * len(x) * is_joined)
        return super().forward(x)

for is_joined in (False, True):
    torch.manual_seed(int(seed) * is_joined)
    generator, critic, other = Slow(3, 2), nn.Linear(2, 1), nn.Linear(3, 5)
    optimizers = [torch.optim.Adam(each.parameters(), 0.02) for each in (generator, critic)]
    torch.manual_seed(5)
    teacher = nn.Linear(3, 2).requires_grad_(False)
    with grapevine.join(generator, optimizers[0], address, min_peers=2, metrics_port=-1) if is_joined else contextlib.nullcontext():
        ema = copy.deepcopy(generator)
        for _ in range(12):
            for number in map(int, order):
                x = torch.randn(16, 3)
                if seed == "1":
                    other(x)
                optimizers[number].zero_grad()
                (critic(teacher(x)).square() + (critic(generator(x)) - number).square()).mean().backward()
                optimizers[number].step()
            ema.weight.data.lerp_(generator.weight.data, 0.1)
    result = torch.cat([each.weight.flatten() for each in (generator, critic, ema)]).tolist()
    print("JOINED" if is_joined else "ALONE", result)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("order", ["01", "10"])
def test_a_model_that_the_block_trains_need_not_be_passed(machine: Start, tmp_path: Path, order: str) -> None:
    (tmp_path / "train.py").write_text(GAN)
    address = free_address()
    first = machine("train.py", address, "0", order)
    first.wait_until_member()
    for peer in (machine("train.py", address, "1", order), first):
        output = peer.finish()
        alone, joined = (json.loads(peer.printed(f"(?<={name} ).*")) for name in ("ALONE", "JOINED"))
        assert joined == pytest.approx(alone, abs=1e-4), output
