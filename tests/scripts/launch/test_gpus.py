"""Tests which GPU each process of `grapevine run` and each peer of a task gets."""

import sys
from pathlib import Path

import pytest
import torch
from pydantic import ValidationError

from grapevine.launch import gpus
from grapevine.launch.gpus import Gpus, find_gpus, torch_build
from grapevine.options.config import Config
from grapevine.options.request import ClusterRequest
from grapevine.scripts.launch.local import processes
from grapevine.system.exit_codes import ConfigError
from grapevine.training.devices import device_of_peer
from tests.ports import free_address

CUDA, HIP, XPU = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"


@pytest.mark.parametrize(
    ("build", "files", "chosen", "variable", "names"),
    [
        ("cuda", "nvidia2 nvidia5 nvidiactl", {}, CUDA, "0 1 0 1"),
        ("cuda", "nvidia0", {CUDA: "2, 3"}, CUDA, "2 3 2 3"),
        ("cuda", "nvidia0", {CUDA: "GPU-8a"}, CUDA, "GPU-8a GPU-8a GPU-8a GPU-8a"),
        ("cuda", "nvidia0", {CUDA: ""}, CUDA, ""),
        ("cuda", "nvidia0", {CUDA: "-1"}, CUDA, ""),
        ("cuda", "dxg", {}, CUDA, "0 1 2 0"),
        ("cuda", "dri", {}, CUDA, ""),
        ("hip", "kfd", {"ROCR_VISIBLE_DEVICES": "4,5,6"}, HIP, "0 1 2 0"),
        ("hip", "kfd", {HIP: "1,2", CUDA: "0"}, HIP, "1 2 1 2"),
        ("hip", "kfd", {CUDA: "1,2"}, CUDA, "1 2 1 2"),
        ("xpu", "dri nvidia0", {}, XPU, "0 1 2 0"),
        ("xpu", "dri", {XPU: "0.0,0.1"}, XPU, "0.0 0.1 0.0 0.1"),
        (None, "nvidia0", {}, CUDA, ""),
    ],
)
def test_each_process_has_one_of_the_gpus_that_the_user_has_chosen(
    build: str | None,
    files: str,
    chosen: dict[str, str],
    variable: str,
    names: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """torch would count three GPUs."""
    for name in files.split():
        (tmp_path / name).touch()
    for name in (CUDA, HIP, XPU):
        monkeypatch.delenv(name, raising=False)
    for name, value in chosen.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(gpus, "DEVICES", tmp_path)
    monkeypatch.setattr(gpus, "COUNTING", "print(3)")
    monkeypatch.setattr(gpus, "torch_build", lambda: build)
    found = find_gpus()
    assert [found.of(number, 4) for number in range(4)] == ([{variable: name} for name in names.split()] or [{}] * 4)
    assert not found.of(0, 1), "a single process may use all"


@pytest.mark.parametrize(
    ("text", "build"), [("cuda = '13.0'\nhip = None", "cuda"), ("hip = '7'", "hip"), ("xpu = '1'", "xpu"), ("", None)]
)
def test_the_build_of_torch_is_found_without_importing_it(
    text: str, build: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "__init__.py").write_text("raise SystemExit")
    (tmp_path / "torch" / "version.py").write_text(text)
    with monkeypatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        patch.delitem(sys.modules, "torch")
        assert torch_build() == build


@pytest.mark.parametrize(
    ("num_gpus", "num_workers", "start"),
    [
        (2, 3, "3 processes share 2 GPUs; if the script trains there, --local 2"),
        (1, 2, "2 processes share the only GPU"),
        (4, 4, "each process sees one of the 4 GPUs"),
        (4, 1, "the script sees 4 GPUs, so Trainer multiplies its batch by 4"),
        (1, 1, ""),
        (0, 2, ""),
    ],
)
def test_a_line_explains_what_the_number_of_gpus_means(num_gpus: int, num_workers: int, start: str) -> None:
    notice = Gpus(CUDA, (*map(str, range(num_gpus)),)).notice(num_workers)
    assert notice.startswith(start)
    assert bool(notice) == bool(start)


@pytest.mark.slow
async def test_the_processes_get_their_gpus_and_the_terminal_gets_the_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    program = [sys.executable, "-I", "-S", "-c", f"import os; print(os.environ['{HIP}'])"]
    monkeypatch.setattr(processes, "_command", lambda *_: program)
    monkeypatch.setattr(processes, "find_gpus", lambda: Gpus(HIP, ("4", "7")))
    request = ClusterRequest([free_address()], {"metrics_port": -1}, num_loops=2)
    assert await processes.launch(request, ["train.py"], is_module=False, log_dir=tmp_path) == 0
    assert [(tmp_path / f"peer-{number}.log").read_text() for number in range(2)] == ["4\n", "7\n"]
    assert "each process sees one of the 2 GPUs" in capsys.readouterr().err


@pytest.mark.parametrize("kind", ["cuda", "xpu", "mps"])
def test_the_peers_of_a_task_take_the_gpus_in_turn(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(getattr(torch, kind), "device_count", lambda: 2)
    name = Config.model_validate({"device": kind}).device
    assert [device_of_peer(name, peer) for peer in range(3)] == [torch.device(kind, index) for index in (0, 1, 0)]
    assert device_of_peer(f"{kind}:1", 0) == torch.device(kind, 1)
    with pytest.raises(ConfigError, match=f"there is no {kind}:2; the last device here is {kind}:1"):
        device_of_peer(f"{kind}:2", 0)


def test_an_unknown_device_is_refused() -> None:
    for name in ("gpu", "nn"):
        with pytest.raises(ConfigError, match=f"finds no {name.upper()} device"):
            device_of_peer(name, 0)
    for name in ("", "cuda:", "cuda:-1", "cpu:0", "CUDA"):
        with pytest.raises(ValidationError, match="write cpu, or a device of torch"):
            Config.model_validate({"device": name})
