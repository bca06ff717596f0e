"""Turns messages into bytes and back. A message is a named tuple, whose annotations say which values are valid."""

from __future__ import annotations

import json
from functools import cache
from typing import Annotated, Any, Generic, TypeAlias, TypeVar, get_args

from pydantic import BeforeValidator, Field, PlainSerializer, TypeAdapter

#: The number of a step, a term, a batch or a machine; -1: none.
Number: TypeAlias = Annotated[int, Field(ge=-1, lt=1 << 53)]
Amount: TypeAlias = Annotated[float, Field(ge=0, allow_inf_nan=False)]
#: A number of any length. It travels as a hexadecimal text, because JSON limits the length of numbers.
Bits: TypeAlias = Annotated[int, Field(ge=0), BeforeValidator(lambda text: int(str(text), 16)), PlainSerializer(hex)]

M = TypeVar("M")


class Encoding(Generic[M]):
    """The kind of a message and its fields, as JSON. kinds: the union of the classes of all messages."""

    def __init__(self, kinds: object) -> None:
        self._kinds: tuple[type, ...] = get_args(kinds)

    def encode(self, message: M) -> bytes:
        kind = type(message)
        fields = _adapter(kind).dump_python(message, warnings=False)  # type: ignore[arg-type]
        return json.dumps([self._kinds.index(kind), fields], separators=(",", ":")).encode()

    def decode(self, data: bytes) -> M:
        """Raises ValueError if the bytes are no valid message."""
        try:
            number, fields = json.loads(data)
            message: M = _adapter(self._kinds[number]).validate_python(fields)
        except (TypeError, IndexError, RecursionError):
            raise ValueError("no message") from None
        return message


@cache
def _adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)
