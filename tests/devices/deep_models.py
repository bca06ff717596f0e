"""Computes one training call of a deep model on the device, alone and in a cluster. It prints its results as lines "NAME JSON".

Usage: deep_models.py resnet|language [LEAK]

LEAK: a layer in the middle adds this fraction of the mean of the batch to each row. Only the trial of the whole model runs then."""

import importlib
import json
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.checks.shardability import ShardabilityCheck
from grapevine.scripts.forward.hooks.tensors.trees import flatten_tree
from tests.devices.device import open_device
from tests.scripts.forward.imagined import imagined

LANGUAGE_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEXT: Final = (
    "A small ferry crosses the river twice an hour. In winter it carries few people, so the captain reads the newspaper between trips. "
    "When the water rises in spring, the ferry stays at the bank, and the children have to take the long road over the bridge to school. "
)


class Call(NamedTuple):
    model: nn.Module
    options: dict[str, Any]
    loss_of: Callable[[Any], Tensor]


class Leak(nn.Module):
    def __init__(self, fraction: float) -> None:
        super().__init__()
        self.fraction = fraction

    def forward(self, x: Tensor) -> Tensor:
        return x + self.fraction * x.mean(0) if self.fraction else x


def convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    nn.init.kaiming_normal_(layer.weight, mode="fan_out")
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class Residual(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.first, self.second = convolution(inputs, outputs, 3, stride), convolution(outputs, outputs, 3)
        self.shortcut = convolution(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.second(self.first(x).relu_()) + self.shortcut(x), inplace=True)


def resnet(device: torch.device, leak: Leak) -> Call:
    """Return a call of ResNet-18."""
    widths = [64, 64, 64, 128, 128, 256, 256, 512, 512]
    blocks = [*map(Residual, widths, widths[1:], strict=False)]
    stem = convolution(3, 64, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 1000)
    model = nn.Sequential(*stem, *blocks[:4], leak, *blocks[4:], *head).to(device)
    assert sum(each.numel() for each in model.parameters()) == 11_689_512
    images, labels = torch.randn(32, 3, 64, 64).to(device), torch.arange(32).to(device)
    return Call(model, {"input": images}, lambda logits: F.cross_entropy(logits, labels))


def language(device: torch.device, leak: Leak) -> Call:
    """Return a call of a pretrained language model in bfloat16 with LoRA."""
    transformers, peft = map(importlib.import_module, ("transformers", "peft"))
    tokens = transformers.AutoTokenizer.from_pretrained(LANGUAGE_MODEL)(3 * TEXT).input_ids
    base = transformers.AutoModelForCausalLM.from_pretrained(LANGUAGE_MODEL, dtype=torch.bfloat16)
    middle = base.model.layers[15]
    middle.mlp = nn.Sequential(middle.mlp, leak)
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM")).train().to(device)
    rows = torch.tensor(tokens[:128]).view(8, 16).to(device)
    return Call(model, {"input_ids": rows, "labels": rows, "use_cache": False}, lambda results: results.loss)


def main(name: str, leak: str = "0") -> None:
    device = open_device()
    torch.manual_seed(0)
    model, options, loss_of = {"resnet": resnet, "language": language}[name](device, Leak(float(leak)))
    if float(leak):
        sharding_spec = ShardabilityCheck(model, flatten_tree(((), options)), lambda given: model(**given[1])).run()
        print("obstacles", json.dumps([sharding_spec.obstacle]))
        return

    def step() -> tuple[Tensor, Tensor]:
        model.zero_grad()
        torch.autograd.backward(loss := loss_of(model(**options)))
        gradients = [each.grad.flatten() for each in model.parameters() if each.grad is not None]
        return loss.detach().cpu(), torch.cat(gradients).cpu()

    alone = step()
    with imagined() as cluster:
        shared = step()
    print("obstacles", json.dumps(cluster.obstacles))
    print("divided", cluster.num_divided)
    for label, own, right in zip(("loss_error", "gradient_error"), shared, alone, strict=True):
        print(label, json.dumps(float((own - right).norm() / right.norm())))


if __name__ == "__main__":
    main(*sys.argv[1:])
