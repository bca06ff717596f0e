"""Feeds the `ShiftCheck` of a task's private site from its gradients and its model vector."""

import threading

import torch
from torch import Tensor, nn

from grapevine.training.chunks.chunk import Chunk
from grapevine.training.feature_shift import LayerRound, ShiftCheck, is_measurable
from grapevine.training.model.flat import Layout


class NormWatch:
    """Watches the BatchNorm layers that are in training mode at the start.

    Args:
        num_samples: The size of the site's dataset.
        local_batch: With local steps, the number of samples in one of them. Otherwise 0.
    """

    def __init__(self, module: nn.Module, layout: Layout, num_samples: float, local_batch: int) -> None:
        self._layout, self._local_batch = layout, local_batch
        trained = ((name, each) for name, each in module.named_modules() if is_measurable(each) and each.training)
        prefixes = {f"{name}.".lstrip("."): each for name, each in trained}
        self._layers = {prefix: each for prefix, each in prefixes.items() if f"{prefix}running_mean" in layout.names}
        self._check = ShiftCheck([*self._layers.values()], num_samples)
        self._lock = threading.Lock()
        self._chunks: list[tuple[list[Tensor], int]] = []
        self._has_company = False
        self._counts = [int(each.get_buffer("num_batches_tracked")) for each in self._layers.values()]
        self._num_passes = 0

    @property
    def is_open(self) -> bool:
        """Whether `end_round` needs the model."""
        return self._check.is_open and self._has_company

    def set_company(self, has_company: bool) -> None:
        """Measure only while other sites train, because a single site has no shift."""
        self._has_company = has_company

    def add_chunk(self, chunk: Chunk) -> None:
        """Record a pass. The trainer's thread calls this."""
        self._num_passes += 1
        if self.is_open and chunk.finite:
            sums = self._read(chunk.gradient, "running_mean")
            with self._lock:
                self._chunks.append((sums, chunk.num_samples))

    def end_round(self, model: Tensor) -> str:
        """Return the result of `ShiftCheck.add`, given the mixed model [d]."""
        with self._lock:
            chunks, self._chunks = self._chunks, []
        if not chunks:
            return ""
        sums, sizes = zip(*chunks, strict=True)
        # Without local steps, all passes of a round make one update of the statistics.
        batch = self._local_batch or sum(sizes)
        changes = [-torch.stack(each).sum(0) / batch for each in zip(*sums, strict=True)]
        means, variances = self._read(model, "running_mean"), self._read(model, "running_var")
        # After a resume, the counts are too low, which only understates the shift.
        return self._check.add(
            [
                LayerRound(change, sum(sizes) / batch, mean, variance, count + self._num_passes)
                for change, mean, variance, count in zip(changes, means, variances, self._counts, strict=True)
            ]
        )

    def confirm(self) -> str:
        """See `ShiftCheck.confirm`."""
        return self._check.confirm()

    def _read(self, vector: Tensor, name: str) -> list[Tensor]:
        views = self._layout.views(vector)
        parts = [views[prefix + name] for prefix in self._layers]
        return [*torch.cat(parts).cpu().split_with_sizes([*map(len, parts)])]
