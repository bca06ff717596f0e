"""Tasks and sites train with `torch.set_default_device`. tests/project/test_conventions.py checks the tensors that Grapevine creates."""

from pathlib import Path
from typing import Any, Final

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader, TensorDataset

from grapevine import Gossip, register_state
from tests.devices.device import open_device
from tests.ports import free_address
from tests.scripts.machines import Start
from tests.sites.api.groups import X, Y, flat, groups, network

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TASK: Final = str(Path(__file__).with_name("default_device.py"))
NIGHTLY: Final = pytest.mark.nightly


@pytest.mark.parametrize(
    ("task", "algorithm"),
    [
        ("OnDevice", "dpsgd"),
        pytest.param("InWorkers", "ring-all-reduce", marks=NIGHTLY),
        pytest.param("OnDevice", "shared-batch", marks=NIGHTLY),
    ],
)
def test_the_peers_of_a_task_train_and_save_one_model(
    task: str, algorithm: str, machine: Start, tmp_path: Path
) -> None:
    words = [TASK, "peer", "--task", f"tests.devices.default_device:{task}", "--peers", "2", "--algorithm", algorithm]
    words += ["--address", free_address(), "--address", free_address(), "--metrics-port", "-1", "--lr", "0.5"]
    words += ["--max-epochs", "4", "--batch-size", "16", "--checkpoint", "checkpoints", "--monitor", "loss"]
    peers = [machine(*words, "--peer", str(peer), "--save", f"{peer}.safetensors") for peer in range(2)]
    outputs = "".join(peer.finish() for peer in peers)
    assert "Traceback" not in outputs
    first, second = (load_file(tmp_path / f"{peer}.safetensors") for peer in range(2))
    assert all(torch.equal(first[name], second[name]) for name in first), outputs


class _MatchingGenerators(TorchFunctionMode):
    """Like a GPU, and unlike the fake device, refuse a generator of another device."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        result = function(*args, **options or {})
        if (generator := (options or {}).get("generator")) is not None and isinstance(result, Tensor):
            assert generator.device.type == result.device.type
        return result


def _site(address: str, options: dict[str, Any], total: int) -> tuple[Tensor, float, int]:
    with open_device(), _MatchingGenerators():
        model = network(device=torch.ones(1).device)
        optimizer, average = torch.optim.AdamW(model.parameters(), 0.03), {"loss": torch.zeros(1)}
        register_state("average", average)
        with Gossip(model, optimizer, address, peers=2, closing="barrier", metrics_port=-1, **options) as gossip:
            first, batches = gossip.step, gossip.batches(DataLoader(TensorDataset(X, Y), 16))
            for _ in gossip.steps(total):
                optimizer.zero_grad()
                for _ in gossip.chunks(2):
                    x, y = (each.to(average["loss"].device) for each in next(batches))
                    torch.autograd.backward((loss := nn.functional.cross_entropy(model(x), y)) / 2)
                    gossip.log_loss(loss)
                optimizer.step()
                average["loss"].lerp_(loss.detach(), 0.5)
                if gossip.every(5):
                    with gossip.mean():
                        gossip.log_metrics(loss=average["loss"])
        return flat(model), float(average["loss"]), first


@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
@NIGHTLY
def test_sites_train_and_resume(algorithm: str, tmp_path: Path) -> None:
    with groups(tmp_path) as group:
        for first, total in ((0, 10), (10, 20)):
            address, options = free_address(), {"algorithm": algorithm, "checkpoint": "saved"}
            sites = [group(0, _site, address, options, total) for _ in range(2)]
            (weights, loss, step), (others, _, _) = (each.results()[0] for each in sites)
            assert torch.equal(weights, others)
            assert (loss < 0.7, step) == (True, first)
            assert "warning" not in "".join(each.output for each in sites)
