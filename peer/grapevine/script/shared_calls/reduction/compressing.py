"""`--compress` for shared calls: two small sums (allreduce/low_rank.py) stand for the all-reduce of the gradients.

Both are ordinary sums, so each has backup workers. If one is lost, the machine computes the exact gradient of all rows instead.
Its weights then differ from those of the machines that have got the sum, often by less than the fingerprint of a call can show. So the
fingerprint of its next sum reports the loss, and recovery/healing.py makes the weights equal again."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from grapevine.allreduce.low_rank import LowRank
from grapevine.options.request import COMPRESS_RATIO
from grapevine.protocols.shared_calls.fingerprints import TOLERANCE, Fingerprint
from grapevine.protocols.shared_calls.messages import SMALL_BYTES, Position
from grapevine.script.devices.transfers import upload
from grapevine.script.shared_calls.exchanges import RATIO, Exchanges, Sum
from grapevine.script.shared_calls.reduction.gradient_layout import GRAD, Gradients, Layout
from grapevine.script.shared_calls.tensors.call_context import Precision

#: Residuals are dropped if none of so many last sums has used them, for instance those of an earlier model.
MAX_AGE: Final = 32
#: The values of `Fingerprint.weights` in a second sum. Their difference is so slight that it is repaired as drift, without a message.
IN_SYNC: Final = (1.0,)
AFTER_LOST_SUM: Final = (1.0 + 2 * TOLERANCE,)


def planned_bytes(parameters: Sequence[Tensor], ratio: float) -> int:
    """Return the bytes of the vectors for the gradients of these parameters, before they are rounded. ratio: 0 without `--compress`."""
    whole = sum(each.numel() * (2 if each.dtype is torch.bfloat16 else 4) for each in parameters)
    return (
        4 * sum(LowRank([each.shape for each in parameters], ratio).sizes) if ratio and whole > SMALL_BYTES else whole
    )


def compressed_fraction(parameters: Sequence[Tensor]) -> float:
    """Return which fraction of the bytes `--compress` leaves, if the gradients travel with 8 bits without it."""
    size = sum(each.numel() for each in parameters)
    return (
        LowRank([each.shape for each in parameters], COMPRESS_RATIO).num_bytes / size if 4 * size > SMALL_BYTES else 1.0
    )


class Compressing:
    """scale: by which a GradScaler has multiplied the last loss."""

    def __init__(self, exchanges: Exchanges) -> None:
        self.scale = 1.0
        self._exchanges = exchanges
        self._codecs: dict[object, tuple[int, LowRank]] = {}  # each with the number of its last sum
        self._num_sums = self._phase = 0
        self._needs_exact = False
        self._lost_at: Position = ()  # of the last sum, if it was lost

    def see_step(self, optimizer: Optimizer) -> None:
        """Each phase of a training has its own residuals, because a GAN discards what its generator's pass gives the discriminator.
        LBFGS estimates the curvature from differences of gradients, so it needs exact ones."""
        self._phase = id(next((each for group in optimizer.param_groups for each in group["params"]), None))
        self._needs_exact = isinstance(optimizer, LBFGS)

    def codec_for(self, layout: Layout) -> LowRank | None:
        """Return None if these gradients travel whole."""
        if not self._exchanges.ratio or self._needs_exact or 4 * layout.size <= SMALL_BYTES:
            return None
        self._num_sums += 1
        self._codecs = {key: each for key, each in self._codecs.items() if each[0] + MAX_AGE >= self._num_sums}
        key, shapes = (
            (self._phase, *map(id, layout.parameters), *layout.stops),
            [each.shape for each in layout.parameters],
        )
        codec = self._codecs[key][1] if key in self._codecs else LowRank(shapes, self._exchanges.ratio)
        self._codecs[key] = self._num_sums, codec
        return codec

    def add_up(
        self,
        codec: LowRank,
        whole: Sum,
        layout: Layout,
        gradients: Gradients,
        compute: Callable[[Sequence[int]], object],
    ) -> bool:
        """Add the sum to `.grad`. Return False if it is unknown, because this machine fast-forwards.

        whole: the sum without compression. compute: makes `gradients` those of the rows of some machines."""
        exchanges, device, loaded = self._exchanges, layout.device or torch.device("cpu"), set[int]()
        first, second = codec.sizes

        def fill(write: Callable[[Tensor], object], size: int, machines: Sequence[int], vector: Tensor) -> None:
            if loaded != set(machines):
                codec.unload()
                compute(machines)
                codec.load([*map(gradients.get, layout.parameters)], self.scale)
                loaded.clear()
                loaded.update(machines)
            write(flat := vector[:size] if device == vector.device else vector.new_empty(size, device=device))
            vector[:size] = flat
            if size < len(vector):
                vector[size:] = vector.new_tensor([each in gradients for each in layout.parameters])

        def exchange(
            word: object, write: Callable[[Tensor], object], size: int, num_flags: int
        ) -> tuple[Tensor | None, bool]:
            total = whole._replace(
                name=f"{whole.name} {word}{RATIO}{exchanges.ratio:g}",
                fingerprint=self._fingerprint(whole) if num_flags else whole.fingerprint,
                size=size + num_flags,
                fill=partial(fill, write, size),
                num_exact=num_flags and codec.num_exact + num_flags,
                dtype=torch.float32,
                are_factors=True,
            )
            return exchanges.try_to_add_up(total)

        with Precision(device).restored(autocast=False), exchanges.gain.sheet.on("codec"), ExitStack() as stack:
            stack.callback(codec.unload)
            vector = exchange("first", codec.write_first, first, 0)[0] if first else torch.zeros(0, device="cpu")
            if vector is None:
                exchanges.next_sum()
            else:
                codec.read_first(vector, device, upload)
                # Only machines with the same first sum may add up the second one.
                vector, has_own = exchange(
                    crc32(vector.numpy().data), codec.write_second, second, len(layout.parameters)
                )
            if vector is not None:
                if not has_own:
                    codec.unload()
                targets = [
                    None if not flag else gradients[each] if each in gradients else torch.empty_like(each)
                    for each, flag in zip(layout.parameters, vector[second:].tolist(), strict=True)
                ]
                codec.read_second(upload(vector, device), targets, is_finite=math.isfinite(vector.sum()))
        self._lost_at = exchanges.position if vector is None and exchanges.is_exact else ()
        if vector is None:
            if not exchanges.is_exact:
                return False
            exchanges.drift.see_whole_call()  # if other machines have got the sum, the weights are made equal quietly
            exchanges.gain.add_recomputed({owner: rows for owner, rows in whole.rows.items() if owner not in loaded})
            compute([*whole.rows])
            targets = [*map(gradients.get, layout.parameters)]
        _add_to_grad(layout.parameters, targets)
        return True

    def _fingerprint(self, whole: Sum) -> Fingerprint:
        """Report a lost sum, unless this machine has loaded a state since then, or a repair follows this step anyway."""
        needs_repair = self._lost_at > self._exchanges.status.loaded and self._exchanges.drift.source is None
        return whole.fingerprint._replace(weights=AFTER_LOST_SUM if needs_repair else IN_SYNC)


def _add_to_grad(parameters: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> None:
    for each, gradient in zip(parameters, gradients, strict=True):
        if gradient is not None:
            old = GRAD.__get__(each)
            GRAD.__set__(each, gradient if old is None else old.add_(gradient))
