"""PowerSGD (`--compress`) for the default engine: two small all-reduces (allreduce/low_rank.py) replace that of the gradients.

Both are ordinary all-reduces, so other peers can take over a straggler's shard. A peer that misses a result computes the uncompressed
gradient of the full batch instead. Its weights then differ from those of the other peers, often by too little to show in a `Fingerprint`,
which compares a few weights up to rounding. The peer therefore flags the miss in the fingerprint of its next all-reduce, and
recovery/weight_broadcast.py resynchronizes the weights.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from grapevine.allreduce.low_rank import LowRankCodec
from grapevine.options.request import COMPRESS_RATIO
from grapevine.scripts.forward.hooks.all_reduce_request import RATIO_SEPARATOR, AllReduceRequest
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.reduction.gradient_layout import GRAD, GradientLayout, Gradients
from grapevine.scripts.forward.hooks.tensors.call_context import Precision
from grapevine.scripts.forward.protocol.fingerprints import TOLERANCE, Fingerprint
from grapevine.scripts.forward.protocol.messages import SMALL_BYTES, Position
from grapevine.sites.core.device_copies import upload

#: Error-feedback residuals are dropped if they go unused for this many all-reduces, for instance those of an earlier model.
MAX_AGE: Final = 32
#: The flag for a missed result, sent as `Fingerprint.weights` in the second all-reduce. The two values differ enough to be a mismatch, but
#: so little that scripts/forward/hooks/drift.py treats it as numerical drift, and the weights are resynchronized without a warning.
IN_SYNC: Final = (1.0,)
AFTER_LOST_SUM: Final = (1.0 + 2 * TOLERANCE,)


def planned_bytes(parameters: Sequence[Tensor], ratio: float) -> int:
    """Return the bytes to all-reduce for these parameters, before quantization. `ratio` is 0 without `--compress`."""
    uncompressed = sum(each.numel() * (2 if each.dtype is torch.bfloat16 else 4) for each in parameters)
    if ratio and uncompressed > SMALL_BYTES:
        return 4 * sum(LowRankCodec([each.shape for each in parameters], ratio).sizes)
    return uncompressed


def compressed_fraction(parameters: Sequence[Tensor]) -> float:
    """Return the size of the gradients with `--compress`, relative to int8 quantization alone."""
    size = sum(each.numel() for each in parameters)
    if 4 * size <= SMALL_BYTES:
        return 1.0
    return LowRankCodec([each.shape for each in parameters], COMPRESS_RATIO).num_bytes / size


class GradientCompressor:
    """All-reduces gradients with PowerSGD, and keeps a codec for each set of parameters.

    Attributes:
        scale: The factor by which a GradScaler multiplied the last loss.
    """

    def __init__(self, communicator: Communicator) -> None:
        self.scale = 1.0
        self._communicator = communicator
        self._codecs: dict[object, tuple[int, LowRankCodec]] = {}  # each with the index of its last all-reduce
        self._num_sums = self._phase = 0
        self._needs_exact = False
        self._lost_at: Position = ()  # the position of the last all-reduce, if this peer missed its result

    def record_step(self, optimizer: Optimizer) -> None:
        """Record which optimizer stepped, which selects the codecs for the following backward passes.

        The passes after each optimizer have their own residuals, because a GAN discards the discriminator gradients from its generator's
        pass. LBFGS turns compression off, because it estimates curvature from differences of gradients.
        """
        self._phase = id(next((each for group in optimizer.param_groups for each in group["params"]), None))
        self._needs_exact = isinstance(optimizer, LBFGS)

    def codec_for(self, layout: GradientLayout) -> LowRankCodec | None:
        """Return the codec for these gradients, or None if they are sent without PowerSGD."""
        if not self._communicator.ratio or self._needs_exact or 4 * layout.size <= SMALL_BYTES:
            return None
        self._num_sums += 1
        self._codecs = {key: each for key, each in self._codecs.items() if each[0] + MAX_AGE >= self._num_sums}
        key = (self._phase, *layout.ids, *layout.stops)
        shapes = [each.shape for each in layout.parameters]
        codec = self._codecs[key][1] if key in self._codecs else LowRankCodec(shapes, self._communicator.ratio)
        self._codecs[key] = self._num_sums, codec
        return codec

    def all_reduce(
        self,
        codec: LowRankCodec,
        uncompressed: AllReduceRequest,
        layout: GradientLayout,
        gradients: Gradients,
        compute: Callable[[Sequence[int]], object],
    ) -> bool:
        """All-reduce the compressed gradients, and add the result to `.grad`.

        Args:
            codec: The result of `codec_for`.
            uncompressed: Describes the all-reduce that would run without compression.
            layout: The parameters and their order.
            gradients: This peer's local gradients.
            compute: Fills `gradients` with those of the given peers' shards.

        Returns:
            False if the result is unavailable because this peer is fast-forwarding.
        """
        communicator = self._communicator
        device = layout.device or torch.device("cpu")
        loaded = set[int]()  # the peers whose shards' gradients are in the codec
        first, second = codec.sizes

        def fill(write: Callable[[Tensor], object], size: int, peers: Sequence[int], vector: Tensor) -> None:
            """Write the factors for these peers' shards into the vector, followed by the has-gradient flags if it has room for them."""
            if loaded != set(peers):
                codec.unload()
                compute(peers)
                codec.load([*map(gradients.get, layout.ids)], self.scale)
                loaded.clear()
                loaded.update(peers)
            flat = vector[:size] if device == vector.device else vector.new_empty(size, device=device)
            write(flat)
            vector[:size] = flat
            if size < len(vector):
                vector[size:] = vector.new_tensor([key in gradients for key in layout.ids])

        def exchange(
            label: object, write: Callable[[Tensor], object], size: int, num_flags: int
        ) -> tuple[Tensor | None, bool]:
            """Run one all-reduce of factors. Return its result or None, and whether it includes this peer's input."""
            total = uncompressed._replace(
                name=f"{uncompressed.name} {label}{RATIO_SEPARATOR}{communicator.ratio:g}",
                fingerprint=self._fingerprint(uncompressed) if num_flags else uncompressed.fingerprint,
                size=size + num_flags,
                fill=partial(fill, write, size),
                num_exact=codec.num_exact + num_flags if num_flags else 0,
                dtype=torch.float32,
                are_factors=True,
            )
            return communicator.try_all_reduce(total)

        with (
            Precision(device).restored(autocast=False),
            communicator.profiler.breakdown.on("codec"),
            ExitStack() as stack,
        ):
            stack.callback(codec.unload)
            vector = exchange("first", codec.write_first, first, 0)[0] if first else torch.zeros(0, device="cpu")
            if vector is None:
                communicator.positions.next_all_reduce()
            else:
                codec.read_first(vector, device, upload)
                # The checksum keeps peers with different first results out of the same second all-reduce.
                checksum = crc32(vector.numpy().data)
                vector, has_own = exchange(checksum, codec.write_second, second, len(layout.parameters))
            if vector is not None:
                if not has_own:
                    codec.unload()
                targets = [
                    None if not flag else gradients[key] if key in gradients else torch.empty_like(each)
                    for key, each, flag in zip(layout.ids, layout.parameters, vector[second:].tolist(), strict=True)
                ]
                codec.read_second(upload(vector, device), targets, is_finite=math.isfinite(vector.sum()))
        self._lost_at = communicator.position if vector is None and communicator.is_up_to_date else ()
        if vector is None:
            return self._compute_locally(uncompressed, layout, gradients, compute, loaded)
        _add_to_grad(layout.parameters, targets)
        return True

    def _compute_locally(
        self,
        request: AllReduceRequest,
        layout: GradientLayout,
        gradients: Gradients,
        compute: Callable[[Sequence[int]], object],
        computed: set[int],
    ) -> bool:
        """Add the exact gradients of all shards to `.grad`, after a lost all-reduce. Return False if this peer is fast-forwarding."""
        communicator = self._communicator
        if not communicator.is_up_to_date:
            return False
        communicator.drift.record_replicated_call()  # if other peers received the result, the weights are resynchronized silently
        communicator.profiler.add_recomputed(
            {owner: rows for owner, rows in request.rows.items() if owner not in computed}
        )
        compute([*request.rows])
        _add_to_grad(layout.parameters, [*map(gradients.get, layout.ids)])
        return True

    def _fingerprint(self, uncompressed: AllReduceRequest) -> Callable[[], Fingerprint]:
        """Return a fingerprint that reports a missed result, unless this peer has since loaded a state or a repair is already due."""
        needs_repair = self._lost_at > self._communicator.status.loaded and self._communicator.drift.source is None
        return lambda: uncompressed.fingerprint()._replace(weights=AFTER_LOST_SUM if needs_repair else IN_SYNC)


def _add_to_grad(parameters: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> None:
    for each, gradient in zip(parameters, gradients, strict=True):
        if gradient is not None:
            old = GRAD.__get__(each)
            GRAD.__set__(each, gradient if old is None else old.add_(gradient))
