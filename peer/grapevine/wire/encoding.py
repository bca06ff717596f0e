"""Turns messages into JSON and back. A message is a named tuple, whose annotations say which values are valid.

pydantic could do this, but it would import additional modules into the user's process.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from functools import cache
from operator import call
from types import UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Generic,
    Literal,
    NoReturn,
    TypeAlias,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)


def _reject() -> NoReturn:
    raise ValueError("invalid message")


def valid(value: Any, is_valid: object) -> Any:
    return value if is_valid else _reject()


MAX_NUMBER: Final = (1 << 53) - 1

# The id of a step, term, batch or peer; -1 for none. The function in an `Annotated` type validates and converts the decoded value.
Number: TypeAlias = Annotated[
    int, lambda value: value if type(value) is int and -1 <= value <= MAX_NUMBER else _reject()
]
Amount: TypeAlias = Annotated[float, lambda value: float(value) if 0 <= value < math.inf else _reject()]
#: A bit mask of any length, for fields named `present`. JSON limits the length of numbers, so it is encoded as a hexadecimal string.
Bits: TypeAlias = Annotated[int, lambda text: int(valid(text, "-" not in text), 16)]

_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False, default=lambda _: None)

M = TypeVar("M", bound=tuple[Any, ...])


class Encoding(Generic[M]):
    """Encodes a message as the JSON array [type index, fields]. A tensor becomes None.

    Args:
        kinds: The union of the classes of all messages.
    """

    def __init__(self, kinds: Any) -> None:
        self._kinds: tuple[type, ...] = get_args(kinds) or (kinds,)

    def encode(self, message: M) -> bytes:
        fields = [each._replace(present=hex(each.present)) if hasattr(each, "present") else each for each in message]
        return _ENCODER.encode([self._kinds.index(type(message)), fields]).encode()

    def decode(self, data: bytes) -> M:
        """Decode a message. Raise ValueError if the bytes are invalid."""
        try:
            number, fields = json.loads(data)
            message: M = _reader(self._kinds[number])(fields)
        except (TypeError, IndexError, AttributeError, OverflowError, RecursionError):
            raise ValueError("invalid message") from None
        return message


@cache
def _reader(kind: Any) -> Callable[[Any], Any]:
    """Return a function that validates a parsed JSON value, and converts it to the type `kind`."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return arguments[1]  # type: ignore[no-any-return]
    if origin is Literal:
        return lambda value: value if value in arguments else _reject()
    if origin in (Union, UnionType):  # only `X | None` is supported
        read = _reader(arguments[0])
        return lambda value: None if value is None else read(value)
    if origin is dict:
        read_key, read = _reader(Number), _reader(arguments[1])
        return lambda value: {read_key(int(key)): read(each) for key, each in value.items()}
    if origin is list or arguments[1:] == (...,):
        read = _reader(arguments[0])
        return lambda value: origin(map(read, value))
    if origin is tuple or issubclass(kind, tuple):
        readers = [*map(_reader, arguments or get_type_hints(kind, include_extras=True).values())]
        made, size = origin or kind, len(readers)
        return lambda value: tuple.__new__(made, map(call, readers, value)) if len(value) == size else _reject()
    return float if kind is float else lambda value: value if type(value) is kind else _reject()
