"""Stops a task whose peers have averaged different masks of `torch.nn.utils.prune`."""

from typing import Final

import torch

from grapevine.training.model.flat import FlatModel
from grapevine.training.task import TaskError

#: Rounding in the exchange moves an element of a mask less than this from 0 or 1.
ROUNDING: Final = 0.02


class PruningMasks:
    """The masks in a model's vector that contain only 0 and 1 at the start."""

    def __init__(self, model: FlatModel) -> None:
        views = model.layout.views(model.vector)
        names = (name.removesuffix("_orig") + "_mask" for name in model.named_parameters if name.endswith("_orig"))
        masks = {name: views[name] for name in names if name in views and name not in model.named_parameters}
        self._masks = {name: each for name, each in masks.items() if each.numel() and _distance(each) <= ROUNDING}

    def check(self) -> None:
        """Raise TaskError if a pass has left a fraction in a mask. One that each pass computes anew has none."""
        if not self._masks:
            return
        distances = torch.stack([*map(_distance, self._masks.values())]).tolist()
        for name, distance in zip(self._masks, distances, strict=True):
            if distance > ROUNDING:
                raise TaskError(
                    f"the pruning mask {name!r} has values between 0 and 1, because the peers average their different masks; "
                    "prune only in model(), or use --algorithm shared-batch with a mask that depends only on the weights."
                )


def _distance(mask: torch.Tensor) -> torch.Tensor:
    return (mask - 0.5).abs_().sub_(0.5).abs_().max()
