"""Tests that a `grapevine.join` block leaves nothing behind in its process, with each engine."""

from pathlib import Path

import pytest

from grapevine.channel.events import ClusterStarted
from tests.ports import free_address
from tests.scripts.machines import Start

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PROGRAM = """
import contextlib, gc, os, pickle, sys, weakref
import torch, grapevine, grapevine.scripts.own_loop
from grapevine.scripts.runtime.patch_targets import GROUPS
from grapevine.scripts.system.torch_internals import CLIPPING, gradient_hooks_of, load_compiler

def process_state():
    targets = [(each.find_owner(), name) for group in GROUPS for each in group.targets for name in each.names.split()]
    modules = sys.modules["torch.optim.optimizer"], sys.modules["torch.nn.modules.module"]
    return {
        **{(owner, name): vars(owner).get(name) for owner, name in targets if owner},
        **{name: cell.cell_contents for name, cell in CLIPPING.items()},
        **{name: dict(hooks) for each in modules for name, hooks in vars(each).items() if name.endswith("_hooks")},
        "compiler": list(load_compiler().start_callbacks()),
        "tracing": (sys.gettrace(), sys.getprofile()),
        "folder": os.getcwd(),
    }

def train(model):
    optimizer = torch.optim.Adam(model.parameters())
    with contextlib.suppress(ZeroDivisionError):
        with grapevine.join(model, optimizer, sys.argv[1], metrics_port=-1, **eval(sys.argv[2])) as cluster:
            for step, batch in enumerate(torch.utils.data.DataLoader(torch.randn(96, 4), 16)):
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                1 / (step - int(sys.argv[3]))
                optimizer.step()
    return weakref.ref(cluster), weakref.ref(optimizer)

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
load_compiler()
before = process_state()
references = train(model)
after = process_state()
assert not (changed := [key for key in before if before[key] != after[key]]), changed
assert not any(any(gradient_hooks_of(each)) for each in model.parameters())
assert b"grapevine" not in pickle.dumps(model)
gc.collect()
assert not (kept := [each() for each in references if each()]), kept
weight = weakref.ref(model[0].weight)
del model
gc.collect()
assert weight() is None
"""
ENGINES: dict[str, dict[str, object]] = {
    "default": {},
    "loader": {"split": "loader"},
    "ring": {"algorithm": "ring-all-reduce", "peers": 2, "min_peers": 1},
    "dpsgd": {"algorithm": "dpsgd", "peers": 2, "min_peers": 1},
    "federated": {"partition": "own", "peers": 2, "min_peers": 1},
}


@pytest.mark.parametrize("failing_step", [-1, pytest.param(3, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("engine", ENGINES)
def test_a_block_leaves_nothing_behind(engine: str, failing_step: int, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    options = ENGINES[engine] | ({"checkpoint": "saved"} if "peers" in ENGINES[engine] else {})
    program = machine("program.py", free_address(), repr(options), str(failing_step))
    assert program.wait_for_event(ClusterStarted).peer == 0
    program.finish()
