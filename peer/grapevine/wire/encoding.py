"""Turns messages into JSON and back. A message is a named tuple, whose annotations say which values are valid.

pydantic validates, but `json` reads and writes the text, because pydantic's JSON rejects the file names that are not valid UTF-8.
"""

import json
import math
from typing import Annotated, Any, Final, TypeVar, get_args

from pydantic import AfterValidator, ConfigDict, FailFast, PlainValidator, TypeAdapter


def valid(value: Any, is_valid: object) -> Any:
    if not is_valid:
        raise ValueError("invalid message")
    return value


MAX_NUMBER: Final = (1 << 53) - 1

#: The id of a step, term, batch or peer; -1 for none. `ProtobufEncoding` calls the function of a validator too.
Number = Annotated[int, AfterValidator(lambda value: valid(value, -1 <= value <= MAX_NUMBER))]
Amount = Annotated[float, AfterValidator(lambda value: valid(value, 0 <= value < math.inf))]
#: A bit mask of any length, for fields named `present`. JSON limits the length of numbers, so it is encoded as a hexadecimal string.
Bits = Annotated[int, PlainValidator(lambda text: int(valid(text, "-" not in text), 16))]
# Annotations with these aliases are read at run time, so they are not `type` statements.
T = TypeVar("T")
#: A tuple from another peer. Its validation stops at the first error, because each error takes far more memory than its element.
Items = Annotated[tuple[T, ...], FailFast()]

_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False, default=lambda _: None)


class Encoding[M: tuple[Any, ...]]:
    """Encodes a message as the JSON array [type index, fields]. A tensor becomes None.

    Args:
        kinds: The union of the classes of all messages.
    """

    def __init__(self, kinds: Any) -> None:
        self._kinds: tuple[type, ...] = get_args(kinds) or (kinds,)
        self._adapters: list[TypeAdapter[Any]] = [
            TypeAdapter(each, config=ConfigDict(arbitrary_types_allowed=True)) for each in self._kinds
        ]

    def encode(self, message: M) -> bytes:
        fields = [each._replace(present=hex(each.present)) if hasattr(each, "present") else each for each in message]
        return _ENCODER.encode([self._kinds.index(type(message)), fields]).encode()

    def decode(self, data: bytes) -> M:
        """Decode a message. Raise ValueError if the bytes are invalid."""
        try:
            number, fields = json.loads(data)
            message: M = self._adapters[number].validate_python(fields)
        except ValueError, TypeError, IndexError, OverflowError, RecursionError:
            raise ValueError("invalid message") from None
        return message
