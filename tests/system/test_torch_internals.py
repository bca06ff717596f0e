"""The private names of torch stand in one module of each package. A missing one ends only the commands that need it, with one sentence."""

import ast
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from runpy import run_path

import pytest
import torch

from grapevine.launch.addresses import free_address
from grapevine.scripts.system import torch_internals
from grapevine.sites import torch_internals as site_internals
from grapevine.system.exit_codes import ExitCode, UntestedTorch
from grapevine.system.torch_internals import TESTED
from tests.system.test_layout import LOOP

MODULE = Path(torch_internals.__file__)
SOURCE, ROOT = MODULE.parents[2], Path(__file__).parents[2]
MODULES = {*SOURCE.rglob("torch_internals.py"), Path(site_internals.__file__)}
#: The names of Python, tqdm, Lightning, transformers and datasets that begin with an underscore.
OF_OTHERS = {
    *("_replace", "_asdict", "_fields", "_make", "_exit", "_getframe", "_instances", "_target", "_args", "_fd"),
    *("_processes", "_result_queue", "_writer", "_forkserver", "_forkserver_pid", "_stop", "_resource_tracker"),
    *("_default_context", "_field_defaults", "_combined_loader", "_data_fetcher", "_ex_iterable", "_distributed"),
    *("_load_distributed_checkpoint", "_average_model", "_swap_models", "_latest_update_step", "_load_best_model"),
    "_run_finalizers",
}
PRIVATE = re.compile(r"\b_[A-Za-z]\w*")
#: The private names that torch is known to have.
KNOWN = {
    *re.findall(r'[.:"](_[A-Za-z]\w*)', "".join(each.read_text() for each in MODULES)),
    *filter(PRIVATE.fullmatch, (*dir(torch.nn.Module()), *dir(torch.Tensor))),
}


def private_names(source: str) -> Iterator[str]:
    """Yield the private names that a module imports from torch, spells out, or uses on objects of classes that it does not define."""
    nodes = list(ast.walk(ast.parse(source)))
    attributes = [node for node in nodes if isinstance(node, ast.Attribute) and PRIVATE.fullmatch(node.attr)]
    on_self = [node for node in attributes if ast.unparse(node.value) in ("self", "cls", "super()")]
    own = {node.attr for node in on_self} | {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    allowed = OF_OTHERS | (own - KNOWN)
    yield from (node.attr for node in attributes if node not in on_self and node.attr not in allowed)
    for node in nodes:
        match node:
            case ast.Import() | ast.ImportFrom() if re.match(r"\w+ torch\b", text := ast.unparse(node)):
                yield from PRIVATE.findall(text)
            case ast.Constant(str(text)) if re.fullmatch(r"[\w.:]+", text):
                yield from (name for name in PRIVATE.findall(text) if name in KNOWN or text.startswith("torch"))
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr" | "patched"), [_, ast.Constant(str(text)), *_]):
                yield from set(PRIVATE.findall(text)) - allowed


@pytest.mark.slow
def test_no_other_module_has_private_names_of_torch() -> None:
    paths = set(SOURCE.rglob("*.py")) - MODULES - {SOURCE / "scripts/system/loader_internals.py"}
    assert not {(path.name, name) for path in paths for name in private_names(path.read_text())}


@pytest.mark.parametrize(
    "source",
    [
        "import torch._inductor",
        "from torch.utils import _pytree as trees",
        "from torch._new import name",
        "torch._C.name()",
        "self._modules = self.layer._modules",
        "tensor._new_name",
        "'_buffers' in vars(layer)",
        "sys.modules.get('torch._new')",
        "patched(Optimizer, '_new_name', make)",
    ],
)
def test_the_search_finds(source: str) -> None:
    assert list(private_names(source))


def test_the_named_version_is_the_tested_one() -> None:
    assert f'"torch>={TESTED}"' in (ROOT / "pyproject.toml").read_text()
    assert f"torch {TESTED}" in (ROOT / "docs/getting-started.md").read_text()


def test_an_attribute_of_instances_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.optim.lr_scheduler, "SequentialLR", torch.optim.lr_scheduler.StepLR)
    with pytest.raises(UntestedTorch, match=r"lacks torch\.optim\.lr_scheduler\.SequentialLR\._schedulers,"):
        run_path(site_internals.__file__)


@pytest.mark.slow
def test_the_check_neither_loads_the_compiler_nor_draws_random_numbers() -> None:
    code = (
        f"import sys, torch; before = torch.get_rng_state(); import {torch_internals.__name__}; "
        "assert 'torch._dynamo' not in sys.modules and before.equal(torch.get_rng_state())"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("words", "name"),
    [
        ("-m grapevine run --local 2 train.py", "torch._C._current_graph_task_id"),
        pytest.param("-m grapevine run train.py", "torch._dynamo.callback_handler", marks=pytest.mark.nightly),
        pytest.param(
            "-m grapevine up --peers 2 --max-rounds 1", "torch._C._current_graph_task_id", marks=pytest.mark.nightly
        ),
        ("loop.py", "torch._C._current_graph_task_id"),
        ("own.py", "torch._C._current_graph_task_id"),
        pytest.param(
            "-m grapevine run --local 2 train.py", "torch._C._current_autograd_node", marks=pytest.mark.nightly
        ),
    ],
)
def test_a_missing_name_gives_one_sentence(words: str, name: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"import {name.rpartition('.')[0]}\ndel {name}\n")
    (tmp_path / "train.py").write_text("import torch\ntorch.nn.Linear(2, 2)(torch.ones(4, 2))\n")
    (tmp_path / "loop.py").write_text("from grapevine import join\n")
    (tmp_path / "own.py").write_text("from grapevine import Gossip\n")
    variables = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, *words.split()],
        cwd=tmp_path,
        env=variables,
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
    assert done.returncode == ExitCode.CONFIG, done.stderr
    assert "Traceback" not in done.stderr
    assert len(re.findall(f"lacks {name}.*tested version, torch {TESTED}", done.stderr)) == 1


@pytest.mark.slow
@pytest.mark.processes
def test_a_task_and_a_site_train_without_the_names_that_only_scripts_use(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import torch\ndel torch._C._current_autograd_node\n")
    (tmp_path / "loop.py").write_text(LOOP)
    variables = os.environ | {"PYTHONPATH": str(tmp_path)}
    task = "-m grapevine peer --peers 1 --max-rounds 2 --metrics-port -1 --save task.safetensors"
    for words in (task, f"loop.py {free_address()} 3"):
        subprocess.run([sys.executable, *words.split()], cwd=tmp_path, env=variables, timeout=300, check=True)
    assert (tmp_path / "task.safetensors").exists()
    assert (tmp_path / "site.safetensors").exists()
