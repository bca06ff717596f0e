"""A script on a device whose work can't be shared trains alone. torch's lazy backend is a real one, and the base of torch_xla."""

from pathlib import Path

import pytest
import torch

from grapevine.scripts.runtime.devices.unsupported import watching_devices
from grapevine.training.devices import has_streams, is_supported
from tests.ports import free_address
from tests.scripts.machines import Start

SCRIPT = """
import contextlib, sys, torch, torch._lazy.ts_backend, grapevine

def train(device, address=None):
    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(torch.randn(32, 3), 8, shuffle=True)
    model = torch.nn.Linear(3, 2)
    optimizer = torch.optim.SGD(model.to(device).parameters(), 0.1)
    with grapevine.join(model, optimizer, address, metrics_port=-1) if address else contextlib.nullcontext() as cluster:
        for x in loader:
            optimizer.zero_grad()
            model(x.to(device)).square().mean().backward()
            optimizer.step()
            torch._lazy.mark_step()
            if cluster:
                cluster.step(len(x))
                assert (cluster.peer, cluster.steps, cluster.is_connected) == (0, 0, False)
    return model.weight.cpu()

torch._lazy.ts_backend.init()
assert torch.allclose(train("lazy", *sys.argv[1:]), train("cpu"), atol=1e-6)
print("the result is right")
"""


@pytest.mark.processes
@pytest.mark.parametrize("options", ["--local 2", "--local 2 --split loader", "--local 2 --partition own", "join"])
def test_the_script_trains_alone_with_one_warning(options: str, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    words = ["train.py", free_address()] if options == "join" else ["run", *options.split(), "train.py"]
    output = machine(*words).finish()
    assert output.count("the result is right") == 1
    assert output.count("warning") == output.count("does not support the device lazy, so the script trains alone") == 1


def test_parameters_are_seen_in_optimizers_and_in_moved_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.scripts.runtime.devices.unsupported.is_supported", lambda kind: kind == "cpu")
    seen: list[torch.device] = []
    with watching_devices(seen.append):
        model = torch.nn.Linear(2, 2).to(torch.float64)
        optimizer = torch.optim.SGD(model.parameters())
        assert not seen
        optimizer.add_param_group({"params": torch.zeros(1, device="meta", requires_grad=True)})
        assert model.to("meta") is model
    assert seen == [torch.device("meta")] * 2


def test_a_backend_needs_eager_operators_and_a_generator() -> None:
    assert all(map(is_supported, ("cpu", "meta", "cuda", "xpu", "mps")))
    assert not any(map(is_supported, ("xla", "lazy", "vulkan")))


def test_the_streams_of_mps_are_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("Stream", "current_stream"):
        monkeypatch.setattr(torch.mps, name, object, raising=False)
    assert has_streams(torch.device("cuda"))
    assert not has_streams(torch.device("mps"))
