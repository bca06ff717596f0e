"""Fits the `FakeQuantize` modules of quantization-aware training into the flat vector.

Peers average the ranges of the observers. `scale` and `zero_point` follow from them. `scale` must not be averaged itself: each forward pass
overwrites it, and gossip would amplify such changes. The modules are recognized by their attributes, as torch and torchao both define them.
"""

from typing import Any

import torch
from torch import nn


def fake_quantizers(module: nn.Module) -> list[Any]:
    """Return the submodules that derive their buffer `scale` from an observed range."""
    return [
        part
        for part in module.modules()
        if hasattr(getattr(part, "activation_post_process", None), "min_val")
        and hasattr(part, "calculate_qparams")
        and "scale" in dict(part.named_buffers(recurse=False))
    ]


@torch.no_grad()
def observe_weights(module: nn.Module) -> None:
    """Give per-channel observers their final shapes. They observe the same weights as in the first forward pass."""
    quantizers = fake_quantizers(module)
    layer: Any
    for layer in module.modules() if quantizers else ():
        quantizer: Any = getattr(layer, "weight_fake_quant", None)
        if quantizer in quantizers and not quantizer.activation_post_process.min_val.numel():
            weight = layer.weight
            if (norm := getattr(layer, "bn", None)) is not None:  # a fused layer folds BatchNorm into its weights
                factors = norm.weight / torch.sqrt(norm.running_var + norm.eps)
                weight = weight * factors.view(-1, *[1] * (weight.ndim - 1))
            quantizer(weight)


def derive_scale(quantizer: Any) -> None:
    """Set `scale` and `zero_point` from the observed range, if there is one."""
    observer = quantizer.activation_post_process
    if observer.min_val.numel() and (observer.min_val <= observer.max_val).all():
        scale, zero_point = quantizer.calculate_qparams()
        quantizer.scale.copy_(scale)
        quantizer.zero_point.copy_(zero_point)
