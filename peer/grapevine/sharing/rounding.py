"""Sends vectors with 8 or 16 bits for each value. What 8 bits lose is added to the next vector (error feedback)."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from grapevine.wire.compression import PIECE, pieces, wire_format
from grapevine.wire.wire_dtype import WireDtype

INT8: Final = wire_format(WireDtype.parse("int8"))


def num_bytes_of(wire: str, num_elements: int) -> int:
    return INT8.num_bytes(num_elements) if wire == "int8" else 4 * num_elements


class Rounded:
    """A part of a vector that is sent again and again. num_exact: how many elements at its end are not rounded."""

    def __init__(self, size: int, num_exact: int) -> None:
        self._num_rounded = size - num_exact
        self._code_bytes = INT8.num_bytes(self._num_rounded)
        self.num_bytes = self._code_bytes + 4 * num_exact
        self._error: Tensor | None = None  # only a sender has one

    def encode(self, part: Tensor, *, reads_back: bool = False) -> Tensor:
        """Return the bytes to send. reads_back: replace the part by the values that the receivers get."""
        if self._error is None:
            self._error = torch.zeros(self._num_rounded)
        payload, scratch = torch.empty(self.num_bytes, dtype=torch.uint8), torch.empty(PIECE)
        for start, stop in pieces(self._num_rounded):  # a piece stays in the cache of the processor
            wanted, code = self._error[start:stop].add_(part[start:stop]), payload[INT8.num_bytes(start) :]
            sent = part[start:stop] if reads_back else scratch[: stop - start]
            # An overflow in one vector must not reach the next ones.
            wanted.sub_(INT8.decode(INT8.encode(wanted, code), sent)).nan_to_num_(0.0, 0.0, 0.0)
        payload[self._code_bytes :] = part[self._num_rounded :].float().view(torch.uint8)
        return payload

    def decode(self, payload: Tensor, part: Tensor) -> Tensor:
        """Write the values of a received payload into `part`, and return it. Raises ValueError if they are invalid."""
        if not INT8.is_valid(payload, self._num_rounded):
            raise ValueError("invalid vector")
        INT8.decode(payload, part[: self._num_rounded])
        part[self._num_rounded :] = payload[self._code_bytes :].clone().view(torch.float32)
        return part


class Halved:
    """Like `Rounded`, for gradients that have bfloat16."""

    def __init__(self, size: int) -> None:
        self.num_bytes = 2 * size

    def encode(self, part: Tensor, *, reads_back: bool = False) -> Tensor:
        payload = part.bfloat16()
        if reads_back:
            part.copy_(payload)
        return payload.view(torch.uint8)

    def decode(self, payload: Tensor, part: Tensor) -> Tensor:
        return part.copy_(payload.view(torch.bfloat16))
