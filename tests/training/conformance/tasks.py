"""Tasks that use the features of a plain training loop. All their samples are distinct."""

import warnings
from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.ao import quantization
from torch.utils.checkpoint import checkpoint
from torch.utils.data import Dataset, StackDataset, TensorDataset

from grapevine.training.task import Batch, Optimizer, Task

SAMPLES = 96


class Classifier(Task):
    shape: tuple[int, ...] = (6,)

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))

    def train_data(self) -> Dataset[Any]:
        x = torch.randn(SAMPLES, *self.shape, generator=torch.Generator().manual_seed(0))
        return TensorDataset(x, x.flatten(1)[:, :3].argmax(1))

    def test_data(self) -> Dataset[Any]:
        return self.train_data()

    def loss(self, outputs: Any, targets: Any) -> Tensor:
        return nn.functional.cross_entropy(outputs.float(), targets, weight=torch.tensor([1.0, 2.0, 4.0]))


class Clipped(Classifier):
    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        nn.utils.clip_grad_norm_(params.values(), 0.25)


class Replaced(Classifier):
    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        for name, param in params.items():
            param.grad = None if name == "0.bias" or param.grad is None else param.grad.clamp(-0.05, 0.05)


class Autocast(Classifier):
    def loss_and_outputs(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Any]:
        with torch.autocast("cpu", dtype=torch.bfloat16):
            return super().loss_and_outputs(model, batch)


class Bfloat16(Autocast):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 3)).bfloat16()


class Grouped(Clipped):
    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float) -> Optimizer:
        groups: list[dict[str, Any]] = [
            {"params": [p for p in params.values() if p.ndim > 1], "weight_decay": 0.5},
            {"params": [p for p in params.values() if p.ndim <= 1], "weight_decay": 0.0, "lr": 2 * lr},
        ]
        return torch.optim.AdamW(groups, lr, eps=1e-3)  # a smaller eps amplifies the rounding errors of zero gradients


class _Experts(nn.Module):
    """Each batch uses one expert, and none uses the last. The first gradient of `down` is zero, as with LoRA."""

    def __init__(self) -> None:
        super().__init__()
        self.experts = nn.ModuleList(nn.Linear(6, 3) for _ in range(4))
        self.down, self.up = nn.Linear(6, 2), nn.Linear(2, 3)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Any:
        return self.experts[int(x[0, 3:].argmax())](x) + self.up(self.down(x))


class Experts(Classifier):
    def model(self) -> nn.Module:
        return _Experts()


class GroupedExperts(Grouped, Experts):
    pass


class _Reused(nn.Module):
    """Has a sparse gradient, and a large one that arrives in two parts."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.layer = nn.Embedding(6, 128, sparse=True), nn.Linear(128, 128)

    def forward(self, x: Tensor) -> Tensor:
        x = self.embedding(x.argmax(1))
        for _ in range(2):
            x = cast(Tensor, checkpoint(self.layer, x, use_reentrant=self.training))
        return x[:, :3]


class Reused(Classifier):
    def model(self) -> nn.Module:
        return _Reused()


class Masked(Classifier):
    def model(self) -> nn.Module:
        layer = nn.Linear(6, 8)
        layer.register_buffer("mask", torch.tensor([0.0, 0.5, 1.0, -torch.inf]).repeat(2))
        layer.register_forward_hook(lambda layer, _, scores: (scores + layer.mask).softmax(1))
        return nn.Sequential(layer, nn.Linear(8, 3))


class Quantized(Classifier):
    """Has the default observers of quantization-aware training: per channel for weights, and per tensor for activations."""

    def model(self) -> Any:
        model, library = super().model(), vars(quantization)
        with warnings.catch_warnings(action="ignore"):
            model.qconfig = library["get_default_qat_qconfig"]("x86")
            return library["prepare_qat"](model)


class ResNet(Clipped):
    shape = (3, 16, 16)

    def model(self) -> Any:
        import timm

        return timm.create_model("test_resnet", num_classes=3, output_stride=8)


class VisionTransformer(Grouped):
    shape = (3, 8, 8)

    def model(self) -> Any:
        import timm

        return timm.create_model("test_vit", num_classes=3, img_size=8, patch_size=4, depth=1)


class GPT2(Grouped):
    """Has tied weights, and a mean over the tokens of padded text. Its cross-attention is unused."""

    def model(self) -> Any:
        import transformers

        sizes = {"vocab_size": 20, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
        zeros = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop", "bos_token_id", "eos_token_id"), 0)
        config = transformers.AutoConfig.for_model("gpt2", add_cross_attention=True, **sizes, **zeros)
        return transformers.AutoModelForCausalLM.from_config(config)

    def train_data(self) -> Dataset[Any]:
        tokens = torch.randint(20, (SAMPLES, 8), generator=torch.Generator().manual_seed(0))
        mask = torch.arange(8) < 4 + torch.arange(SAMPLES)[:, None] % 5
        columns: dict[str, Any] = {
            "input_ids": tokens,
            "attention_mask": mask.long(),
            "labels": tokens.where(mask, -100),
        }
        return StackDataset(**columns)

    def loss(self, outputs: Any, targets: Any) -> Any:
        return outputs.loss


class Llama(Autocast, GPT2):
    """Uses SGD, whose steps have the bits of the plain loop. bfloat16 would amplify any difference in rounding."""

    optimizer = Task.optimizer

    def model(self) -> Any:
        import transformers

        sizes = {"vocab_size": 20, "hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
        config = transformers.AutoConfig.for_model("llama", num_hidden_layers=1, **sizes)
        return transformers.AutoModelForCausalLM.from_config(config)
