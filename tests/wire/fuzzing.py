"""Makes invalid messages for the synchronous engines."""

import math
import random
from functools import cache
from importlib.resources import files
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.message_factory import GetMessages

VALUES: dict[int, list[Any]] = {
    FieldDescriptor.TYPE_SINT64: [-2, -1, 0, 1, 2, 2**53 - 1, 2**53],
    FieldDescriptor.TYPE_DOUBLE: [-1.0, 0.0, 2.0, 1e308, 5e-324, math.inf, math.nan],
    FieldDescriptor.TYPE_BOOL: [False, True],
    FieldDescriptor.TYPE_STRING: ["", "x"],
    FieldDescriptor.TYPE_BYTES: [b"", b"\xff"],
    FieldDescriptor.TYPE_ENUM: [0, 1, 2, 99],
}


@cache
def envelope_of(engine: str) -> Any:
    schema = FileDescriptorSet.FromString((files("grapevine.wire") / "engines.binpb").read_bytes())
    return GetMessages(schema.file)[f"grapevine.v1.{engine}.Envelope"]


def mutated(engine: str, header: bytes, chance: random.Random) -> bytes:
    """Return a header in which one value is replaced, added or removed."""
    envelope = envelope_of(engine).FromString(header)
    _mutate(getattr(envelope, envelope.WhichOneof("body")), chance)
    return bytes(envelope.SerializeToString())


def _mutate(message: Any, chance: random.Random) -> None:
    if not message.DESCRIPTOR.fields:
        return
    field = chance.choice([*message.DESCRIPTOR.fields])
    value = getattr(message, field.name)
    is_repeated = hasattr(value, "extend")
    if chance.random() < 0.15:
        message.ClearField(field.name)
    elif field.message_type:
        _mutate(chance.choice(value or [value.add()]) if is_repeated else value, chance)
    elif not is_repeated:
        setattr(message, field.name, chance.choice(VALUES[field.type]))
    elif value and chance.random() < 0.8:
        value[chance.randrange(len(value))] = chance.choice(VALUES[field.type])
    else:
        value.append(chance.choice(VALUES[field.type]))
