"""A site's noise is private and never repeats, its split survives a restart, and all sites build the same modules."""

import json
import random
import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset, random_split

from grapevine.channel.variables import CLUSTER
from grapevine.options.request import ClusterRequest
from grapevine.scripts.launch.local.resuming import drop_site_seed, with_site_seed
from grapevine.scripts.runtime.randomness.site_random import private_randomness
from grapevine.scripts.runtime.seeds import seed_generators, seeded_numpy
from grapevine.system.exit_codes import ConfigError
from tests.scripts.gossip.runs import run_local
from tests.scripts.machines import Start

DATA = TensorDataset(torch.linspace(-1, 1, 128).view(32, 4))


@pytest.fixture(autouse=True)
def own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def request(**options: object) -> ClusterRequest:
    return with_site_seed(ClusterRequest([], {"partition": "own", **options}), ["train.py"], 0)


def site(number: int = 0, *, is_whole_process: bool = True, **options: object) -> AbstractContextManager[None]:
    torch.manual_seed(2**60)  # like a seed from the operating system
    return private_randomness(request(**options), number, is_whole_process=is_whole_process)


def draw() -> list[float]:
    return [torch.rand((), dtype=torch.float64).item(), np.random.rand(), random.random()]


def split() -> tuple[int, ...]:
    return tuple(random_split(DATA, [16, 16])[0].indices)


class Model(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 4)
        self.constants = draw()


def script(context: AbstractContextManager[None]) -> dict[str, set[Any]]:
    with context:
        generator, model = np.random.default_rng(), Model()
        list(DataLoader(DATA, 8))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        setup = {*draw(), generator.random(), split()}
        with torch.random.fork_rng():  # as in Lightning's first validation
            list(DataLoader(DATA, 8))
        model(DATA[:][0]).sum().backward()
        noise = {*draw(), generator.random()}
        optimizer.step()
        later = Model()
        modules = {*model.constants, *later.constants}
        return {"setup": setup, "noise": {*noise, *draw()}, "modules": modules, "later split": {split()}}


def test_a_restart_repeats_all_but_the_noise() -> None:
    first = script(site())
    drop_site_seed(request(), 1)
    second = script(site())
    assert not first.pop("noise") & second.pop("noise")
    assert first == second


def test_other_sites_and_new_runs_share_only_the_modules() -> None:
    first, neighbour = script(site()), script(site(1))
    drop_site_seed(request(), 0)
    for other in (neighbour, script(site())):
        assert other.pop("modules") == first["modules"]
        assert not any(first[name] & other[name] for name in other)


@pytest.mark.parametrize("options", [{"seed": 5}, {"checkpoint": "old"}], ids=str)
def test_the_option_and_old_checkpoints_fix_the_setup_but_not_the_noise(options: dict[str, Any]) -> None:
    Path("old/peer-0").mkdir(parents=True)
    Path("old/peer-0/1.safetensors").touch()
    seed_generators(options.get("seed", 0))
    old, first, second = script(seeded_numpy()), script(site(**options)), script(site(**options))
    assert old["setup"] == first["setup"] == second["setup"]
    assert not first["noise"] & second["noise"]


def test_join_renews_the_whole_state_and_keeps_the_split() -> None:
    found = []
    for _ in range(2):
        with site(is_whole_process=False):
            noise, twin = torch.rand(4), torch.Generator().manual_seed(torch.initial_seed())
            assert not noise.equal(torch.rand(4, generator=twin))
            found.append((noise.tolist(), split()))
    assert [a == b for a, b in zip(*found, strict=True)] == [False, True]


@pytest.mark.parametrize("seeded", range(3))
def test_only_a_generator_that_the_script_seeds_keeps_its_numbers(seeded: int) -> None:
    def run() -> list[float]:
        state = random.getstate()
        random.seed(1)
        random.setstate(state)
        seeds: list[Callable[[int], object]] = [torch.manual_seed, np.random.seed, random.seed]
        seeds[seeded](0)
        torch.optim.SGD(Model().parameters(), 0.1).step()
        return draw()

    found = [run()]
    for _ in range(2):
        with site():
            found.append(run())
    assert [len({*each}) for each in zip(*found, strict=True)] == [1 if n == seeded else 3 for n in range(3)]


def test_a_host_finds_its_seed_from_another_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CLUSTER, "first:7000")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    path = Path(str(request().seed_file))
    monkeypatch.chdir(tmp_path.parent)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "new"))
    assert (request().seed_file, path.stat().st_mode & 0o777) == (str(path), 0o600)
    path.write_text("")
    with pytest.raises(ConfigError, match="is empty"):
        request()


class NoisySGD(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        self.param_groups[0]["params"][0].grad += torch.randn(4, 4)
        return super().step(closure)


@pytest.mark.parametrize("is_seeded", [True, False])
@pytest.mark.parametrize("kind", ["none", "hand", "numpy", "default_rng", "subclass", "hook", "func"])
@pytest.mark.slow
def test_only_seeded_noise_in_gradients_gets_a_warning(
    kind: str, is_seeded: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    with site():
        generator = np.random.default_rng(0 if is_seeded else None)
        if is_seeded:
            seed_generators(0)
        model: Any = Model()
        optimizer = (NoisySGD if kind == "subclass" else torch.optim.SGD)(model.parameters(), 0.1)
        if kind == "hook":
            model.weight.register_hook(lambda gradient: gradient + torch.randn(4, 4))
        for (x,) in DataLoader(DATA, 8, shuffle=True):
            optimizer.zero_grad()
            if kind == "func":
                each = torch.vmap(torch.func.grad(lambda w, row: nn.ReLU()(w @ row).sum()), (None, 0))
                model.weight.grad = each(model.weight.detach(), x).sum(0)
            else:
                checkpoint(nn.Dropout(), model(x + torch.randn_like(x)), use_reentrant=True).sum().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            if kind in ("hand", "func"):
                model.weight.grad += 0.001 * torch.randn(4, 4)
            elif kind in ("numpy", "default_rng"):
                model.weight.grad += torch.tensor((np.random if kind == "numpy" else generator).normal(size=(4, 4)))
            elif kind == "none":
                draw()
            optimizer.step()
    assert capfd.readouterr().err.count("under a fixed seed") == (is_seeded and kind != "none")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("seeded", ["nothing", "torch", "noise_generator"])
def test_opacus_gets_a_warning_with_a_seed(seeded: str, capfd: pytest.CaptureFixture[str]) -> None:
    opacus = pytest.importorskip("opacus")
    with site():
        if seeded == "torch":
            torch.manual_seed(0)
        model: Any = nn.Linear(4, 4)
        model, optimizer, loader = opacus.PrivacyEngine().make_private(
            module=model,
            optimizer=torch.optim.SGD(model.parameters(), 0.1),
            data_loader=DataLoader(DATA, 16),
            noise_multiplier=1.0,
            max_grad_norm=1.0,
            noise_generator=torch.Generator().manual_seed(1) if seeded == "noise_generator" else None,
        )
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).sum().backward()
            optimizer.step()
    assert ("under a fixed seed" in capfd.readouterr().err) == (seeded != "nothing")


SCRIPT = """
import json, random, sys
import numpy, torch
from torch.utils.data import DataLoader, IterableDataset

def draw():
    # Unlike `item()`, this read is not replayed in skipped steps.
    noise.extend([float(numpy.from_dlpack(torch.rand((), dtype=torch.float64))), numpy.random.rand(), random.random()])

class Stream(IterableDataset):
    def __iter__(self):
        for _ in range(32):
            draw()
            yield torch.ones(4)

class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 1)
        self.register_buffer("projection", torch.randn(4, 4))

split, noise, model = torch.randperm(20 + int(sys.argv[1][-1])).tolist(), [], Model()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(int(sys.argv[2])):
    for x in DataLoader(Stream(), 8):
        optimizer.zero_grad()
        model(x @ model.projection).mean().backward()
        draw()
        optimizer.step()
print("RESULT", json.dumps([split, noise, model(model.projection).tolist()]))
"""


@pytest.mark.processes
def test_resumed_sites_keep_their_splits_and_draw_new_noise(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    options = "--partition own --checkpoint saved --resume-changed"
    outputs = [each for epochs in "23" for each in run_local(machine, tmp_path, 2, options, epochs, "train.py")]
    splits, noise, models = zip(*(json.loads(re.findall("RESULT (.*)", each)[-1]) for each in outputs), strict=True)
    assert "the run is at step 8" in outputs[2]
    assert splits[:2] == splits[2:]
    assert len(set().union(*noise)) == sum(map(len, noise))
    assert models[0] == models[1] != models[2] == models[3]
    secret = (tmp_path / "saved/.grapevine-seeds/0").read_bytes().strip()
    assert sum(secret in each.read_bytes() for each in tmp_path.rglob("*") if each.is_file()) == 1
