"""Tests that tasks and sites need nothing from scripts/, and that a script loads only its own engine."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import grapevine
import grapevine_topology
from grapevine.launch.addresses import free_address

pytestmark = pytest.mark.slow

#: Each case runs in a fork, so that torch is imported once. At the end, a file of the user shadows a module that the engine needs.
ENGINES = """
import os, sys
from pathlib import Path
from unittest.mock import Mock
from grapevine.options.request import ClusterRequest
from grapevine.scripts import cluster, script_process
from grapevine.sites.channel.messages import Joined

MODULES = {"forward-package": "forward", "forward-hooks": "forward.hooks.hooks", "loader": "loader", "gossip": "gossip"}

def show():
    print(*(name for name, module in MODULES.items() if f"grapevine.scripts.{module}" in sys.modules), flush=True)

cluster.connect_or_inherit = lambda *_: Mock()
cluster.EngineConnection._join = lambda _: Joined(0, 0, 0, "", "")
for options in (
    {"options": {"algorithm": "dpsgd"}},
    {"split": "loader", "seed": 0},
    {"split": "loader"},
    {"split": "loader", "seed": 0, "options": {"checkpoint": "saved"}},
    {"seed": 0},
):
    if not os.fork():
        cluster.Cluster("", 0, ClusterRequest([], **options)).activate()
        show()
        cluster._active.split_loader()
        show()
        os._exit(0)
    assert os.wait()[1] == 0

Path("dataclasses.py").touch()
Path("train.py").write_text("import " + cluster.LOADER_ENGINE)
script_process.run(["train.py"], is_module=False)
"""


def test_a_script_loads_only_its_engine_and_can_switch_to_loader_sharding(tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-c", ENGINES]
    done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=300, check=True)
    assert done.stdout.splitlines() == [
        *["gossip"] * 2,
        *["loader"] * 2,
        *["forward-package loader"] * 4,  # to agree on directory listings, but without the hooks of the default engine
        "forward-package forward-hooks",
        "forward-package forward-hooks loader",
    ]


#: Its arguments are an address and the number of steps.
LOOP = """
import sys, torch, grapevine, grapevine.callbacks
from safetensors.torch import save_file

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters())
assert issubclass(grapevine.ClusterError, Exception)
with grapevine.Gossip(model, optimizer, sys.argv[1], peers=2, min_peers=1, checkpoint="site", metrics_port=-1) as gossip:
    print("begins at", gossip.step)
    for _ in gossip.steps(int(sys.argv[2])):
        optimizer.zero_grad()
        model(torch.ones(2, 4)).square().mean().backward()
        optimizer.step()
save_file(model.state_dict(), "site.safetensors")
"""


@pytest.fixture
def python(tmp_path: Path) -> Callable[[str], str]:
    """Return a function that runs Python with a copy of Grapevine that lacks scripts/, and returns the output."""
    copy = tmp_path / "packages" / "grapevine"
    shutil.copytree(Path(grapevine.__file__).parent, copy, ignore=shutil.ignore_patterns("scripts"))
    (copy / "scripts.py").write_text(
        "raise ImportError('deleted')"
    )  # or an editable installation could find the original
    path = os.pathsep.join(map(str, (copy.parent, Path(grapevine_topology.__file__).parents[1])))
    return lambda words: subprocess.check_output(
        [sys.executable, *words.split()], cwd=tmp_path, env=os.environ | {"PYTHONPATH": path}, text=True, timeout=300
    )


@pytest.mark.processes
def test_a_task_trains_resumes_and_exports_without_the_code_for_scripts(
    python: Callable[[str], str], tmp_path: Path
) -> None:
    assert "simulate" in python("-m grapevine --help")
    python("-m grapevine up --peers 2 --max-rounds 2 --metrics-port -1 --checkpoint saved")
    python("-m grapevine up --peers 2 --max-rounds 4 --metrics-port -1 --checkpoint saved --save model.safetensors")
    python("-m grapevine export saved --save exported.safetensors")
    assert load_file(tmp_path / "exported.safetensors").keys() == load_file(tmp_path / "model.safetensors").keys()


@pytest.mark.processes
def test_a_site_trains_resumes_and_exports_without_the_code_for_scripts(
    python: Callable[[str], str], tmp_path: Path
) -> None:
    (tmp_path / "loop.py").write_text(LOOP)
    assert "begins at 0" in python(f"loop.py {free_address()} 5")
    assert "begins at 5" in python(f"loop.py {free_address()} 9")
    python("-m grapevine export site --save exported.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "exported.safetensors"), load_file(tmp_path / "site.safetensors"))


#: Its arguments are two addresses.
FRAMEWORKS = """
import sys, lightning, torch, transformers
from safetensors.torch import save_file
from grapevine.callbacks import for_lightning, for_trainer

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)
    def forward(self, x):
        return {"loss": self.net(x).square().mean()}
    def training_step(self, batch):
        return self(**batch)
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

data, options = [{"x": torch.ones(4)}] * 64, {"peers": 2, "min_peers": 1, "metrics_port": -1}
site, model = for_lightning(sys.argv[1], checkpoint="fitted", **options), Model()
trainer = lightning.Trainer(accelerator="cpu", max_steps=5, callbacks=[site], logger=False, enable_checkpointing=False)
trainer.fit(model, torch.utils.data.DataLoader(data))
save_file(model.state_dict(), "fitted.safetensors")

site, model = for_trainer(sys.argv[2], checkpoint="trainer", **options), Model()
arguments = transformers.TrainingArguments("out", max_steps=5, use_cpu=True, save_strategy="no")
transformers.Trainer(model, arguments, train_dataset=data, callbacks=[site]).train()
save_file(model.state_dict(), "trainer.safetensors")
"""


@pytest.mark.scripts
def test_the_callbacks_train_and_export_without_the_code_for_scripts(
    python: Callable[[str], str], tmp_path: Path
) -> None:
    (tmp_path / "frameworks.py").write_text(FRAMEWORKS)
    python(f"frameworks.py {free_address()} {free_address()}")
    for name in ("fitted", "trainer"):
        python(f"-m grapevine export {name} --save {name}-exported.safetensors")
        exported = load_file(tmp_path / f"{name}-exported.safetensors")
        torch.testing.assert_close(exported, load_file(tmp_path / f"{name}.safetensors"))


@pytest.mark.processes
@pytest.mark.parametrize(
    "words",
    [
        "-m grapevine peer --max-rounds 2 --metrics-port -1",
        pytest.param("-m grapevine simulate --peers 2 --max-rounds 2", marks=pytest.mark.nightly),
        pytest.param("fit.py", marks=pytest.mark.nightly),
    ],
)
def test_the_other_commands_of_tasks_need_no_code_for_scripts_under_srun(
    words: str, python: Callable[[str], str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "fit.py").write_text(
        "import grapevine\nif __name__ == '__main__': grapevine.fit('digits', peers=2, max_rounds=2)"
    )
    step = {"STEP_NODELIST": "localhost", "STEP_TASKS_PER_NODE": "1", "JOB_ID": "1"}
    for name, value in (step | dict.fromkeys(("STEP_ID", "PROCID", "NODEID", "LOCALID"), "0")).items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    python(words)
