"""Encodes named tuples as the protobuf messages that proto/ declares for the synchronous engines.

A tuple and its message have the same name and the same field names. The annotations of the tuple say which values are valid.

    annotation                  field
    bool, int, float, str       bool, sint64, double, string
    bytes, Bits                 bytes
    X | None                    optional X
    Literal["a", "b"]           an enum with the values PREFIX_UNSPECIFIED = 0, PREFIX_A and PREFIX_B
    tuple[X, ...]               repeated X, or a message with one such field
    tuple[X, Y]                 a message with two fields
    dict[K, V]                  a message with `repeated K` and `repeated V`, because a protobuf map has no order

To add a field, add it to the tuple and, with an unused number, to the message. Then run `make proto` and increase `PROTOCOL`."""

from collections.abc import Callable
from functools import cached_property
from operator import call
from pathlib import Path
from types import GenericAlias, NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from grapevine.wire.encoding import MAX_NUMBER, Bits, Number, valid

_SCHEMA: Final = Path(__file__).with_name("engines.binpb").read_bytes()
_SCALARS: Final = {bool: "TYPE_BOOL", int: "TYPE_SINT64", float: "TYPE_DOUBLE", str: "TYPE_STRING", bytes: "TYPE_BYTES"}


class ProtobufEncoding[M: tuple[Any, ...]]:
    """Converts between named tuples and a protobuf message that has a `oneof` with one field for each of their classes.

    Args:
        envelope: The full name of that message.
        classes: The union of the classes.
        payload: The name of the field with a tensor or raw data. It is not in the schema, because protobuf would copy it.
    """

    def __init__(self, envelope: str, classes: Any, payload: str) -> None:
        self._name = envelope
        self._classes = {each.__name__: each for each in get_args(classes)}
        self._payload = payload

    @cached_property
    def _schema(self) -> _Schema:
        """The loaded schema. Raises TypeError if it disagrees with the tuples."""
        # Import lazily, so that a script can first configure protobuf, for instance with PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION.
        from google.protobuf.descriptor_pb2 import FileDescriptorSet
        from google.protobuf.descriptor_pool import DescriptorPool
        from google.protobuf.message import DecodeError
        from google.protobuf.message_factory import GetMessageClass

        pool = DescriptorPool()
        for file in FileDescriptorSet.FromString(_SCHEMA).file:
            pool.AddSerializedFile(file.SerializeToString())
        envelope: Any = pool.FindMessageTypeByName(self._name)
        unmatched = self._classes.keys() ^ {field.message_type.name for field in envelope.fields}
        _require(not unmatched, envelope, f"only one of them has {sorted(unmatched)}")
        schema = _Schema(GetMessageClass(envelope), DecodeError, {}, {})
        for field in envelope.fields:
            kind = self._classes[field.message_type.name]
            converter = _named_tuple(kind, field.message_type, self._payload)
            schema.writers[kind] = field.name, converter.write
            schema.readers[field] = converter.read
        return schema

    def encode(self, message: M) -> bytes:
        """Serialize a message, leaving out its payload."""
        name, write = self._schema.writers[type(message)]
        data: bytes = self._schema.envelope(**{name: write(message)}).SerializeToString()
        return data

    def decode(self, data: bytes, payload: Any) -> M:
        """Parse a message and attach its payload, which is None or empty if there is none. Raises ValueError if it is invalid."""
        schema = self._schema
        try:
            envelope = schema.envelope.FromString(data)
        except schema.error, RecursionError:
            raise ValueError("invalid message") from None
        # The parser tolerates unknown fields, duplicates and wrong types. Detect them by size: the parsed message is then shorter.
        envelope.DiscardUnknownFields()
        ((field, body),) = valid(envelope.ListFields(), 0 < envelope.ByteSize() == len(data))
        message: M = schema.readers[field](body, payload)
        return message


class _Schema(NamedTuple):
    envelope: Any
    error: type[Exception]
    writers: dict[type, tuple[str, Callable[[Any], Any]]]
    readers: dict[Any, Callable[..., Any]]


def _same(value: Any) -> Any:
    return value


_REQUIRED: Final = object()


class _Converter(NamedTuple):
    """Converts the values of one field.

    Attributes:
        write: Returns the argument for the constructor of a protobuf message.
        read: Validates a parsed value, and converts it for the tuple. Raises ValueError.
        absent: The value of a field that was not sent.
    """

    write: Callable[[Any], Any]
    read: Callable[..., Any]
    absent: Any = _REQUIRED


def _require(condition: object, descriptor: Any, problem: str) -> None:
    if not condition:
        raise TypeError(f"{descriptor.full_name} in proto/ disagrees with its tuple: {problem}. Did `make proto` run?")


def _field(kind: Any, field: Any) -> _Converter:
    # Version 5 of protobuf has only `label`, and version 7 only `is_repeated`.
    if field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED:
        _require(get_args(kind)[1:] == (...,), field, "it must not be repeated")
        return _repeated(get_args(kind)[0], field)
    if get_origin(kind) in (Union, UnionType):
        _require(field.has_presence and get_args(kind)[1:] == (NoneType,), field, "it must be optional")
        return _value(get_args(kind)[0], field)._replace(absent=None)
    _require(field.message_type or not field.has_presence, field, "it must not be optional")
    return _value(kind, field)


def _value(kind: Any, field: Any) -> _Converter:
    """Return the converter of a single value, which can be an element of a repeated field."""
    origin, arguments = get_origin(kind), get_args(kind)
    if kind is Bits:
        _require(field.type == field.TYPE_BYTES, field, "it must have TYPE_BYTES")
        return _Converter(lambda bits: bits.to_bytes((bits.bit_length() + 7) // 8), int.from_bytes, 0)
    if origin is Annotated:
        return _checked(_value(arguments[0], field), arguments[1].func)
    if origin is Literal:
        return _enum(arguments, field)
    if kind in _SCALARS:
        _require(field.type == getattr(field, _SCALARS[kind]), field, f"it must have {_SCALARS[kind]}")
        return _Converter(_escape if kind is str else _same, _same, kind())
    _require(field.message_type, field, f"it can't hold {kind}")
    if origin is dict:
        return _dict(arguments, field.message_type)
    if origin is not tuple:
        return _named_tuple(kind, field.message_type)
    if arguments[1:] == (...,):
        (name,), ((write, read, _),) = _by_position([kind], field.message_type)
        return _Converter(lambda values: {name: write(values)}, lambda message: read(getattr(message, name)), ())
    names, converters = _by_position(arguments, field.message_type)
    writers = [each.write for each in converters]
    readers = [each.read for each in converters]
    return _Converter(
        lambda values: dict(zip(names, map(call, writers, values, strict=True), strict=True)),
        lambda message: tuple(map(call, readers, [getattr(message, name) for name in names], strict=True)),
    )


def _escape(text: str) -> str:
    """Escape characters that are not valid UTF-8, which protobuf rejects. They can occur in file names."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def _checked(converter: _Converter, check: Callable[[Any], Any]) -> _Converter:
    write, read, absent = converter
    try:
        absent = absent if absent is _REQUIRED else check(absent)
    except ValueError:
        absent = _REQUIRED
    return _Converter(write, check if read is _same else lambda value: check(read(value)), absent)


def _enum(choices: tuple[str, ...], field: Any) -> _Converter:
    _require(field.enum_type, field, "it must be an enum")
    unspecified, *values = field.enum_type.values
    prefix = unspecified.name.removesuffix("UNSPECIFIED")
    names = {each.number: each.name.removeprefix(prefix).lower() for each in values}
    numbers = {name: number for number, name in names.items()}
    _require(numbers.keys() == set(choices), field, f"it must have the values {choices}")
    return _Converter(numbers.__getitem__, lambda number: names[valid(number, number in names)])


def _repeated(kind: Any, field: Any) -> _Converter:
    write, read, _ = _value(kind, field)
    write_all = _same if write is _same else lambda values: [*map(write, values)]
    if kind is Number:
        return _Converter(write_all, _read_numbers, ())
    # A slice of a repeated field is faster than its iterator.
    if read is _same:
        return _Converter(write_all, lambda values: tuple(values[:]), ())
    return _Converter(write_all, lambda values: tuple(map(read, values[:])), ())


def _read_numbers(values: Any) -> tuple[int, ...]:
    numbers = tuple(values[:])
    for number in numbers:
        if not -1 <= number <= MAX_NUMBER:
            raise ValueError("invalid message")
    return numbers


def _by_position(kinds: Any, descriptor: Any) -> tuple[list[str], list[_Converter]]:
    """Return the names and the converters of the fields of a message, in their order."""
    _require(len(descriptor.fields) == len(kinds), descriptor, f"it must have {len(kinds)} fields")
    return [field.name for field in descriptor.fields], [*map(_field, kinds, descriptor.fields, strict=True)]


def _dict(kinds: tuple[Any, ...], descriptor: Any) -> _Converter:
    names, converters = _by_position([GenericAlias(tuple, (each, ...)) for each in kinds], descriptor)
    keys_name, values_name = names
    (write_keys, read_keys, _), (write_values, read_values, _) = converters

    def write(items: dict[Any, Any]) -> dict[str, Any]:
        return {keys_name: write_keys([*items]), values_name: write_values([*items.values()])}

    def read(message: Any) -> Any:
        keys = read_keys(getattr(message, keys_name))
        items = dict(zip(keys, read_values(getattr(message, values_name)), strict=True))
        return valid(items, len(items) == len(keys))

    return _Converter(write, read, {})


def _named_tuple(kind: Any, descriptor: Any, payload_name: str = "") -> _Converter:
    hints = get_type_hints(kind, include_extras=True)
    unmatched = (hints.keys() - {payload_name}) ^ set(descriptor.fields_by_name)
    _require(not unmatched, descriptor, f"only one of them has {sorted(unmatched)}")
    payload_index = kind._fields.index(payload_name) if payload_name in hints else None
    empty: list[Any] = [None] * len(hints)
    writers = []
    readers = {}
    for field in descriptor.fields:
        index = kind._fields.index(field.name)
        converter = _field(hints[field.name], field)
        empty[index] = converter.absent
        writers.append((index, field.name, converter.write, converter.absent))
        readers[field] = index, converter.read
    required = [index for index, value in enumerate(empty) if value is _REQUIRED]

    def write(values: tuple[Any, ...]) -> dict[str, Any]:
        arguments = {}
        for index, name, convert, absent in writers:
            if (value := values[index]) != absent:
                arguments[name] = value if convert is _same else convert(value)
        return arguments

    def read(message: Any, payload: Any = None) -> Any:
        values = empty.copy()
        for field, value in message.ListFields():
            index, convert = readers[field]
            values[index] = value if convert is _same else convert(value)
        for index in required:
            if values[index] is _REQUIRED:
                raise ValueError("invalid message")
        if payload_index is not None:
            values[payload_index] = payload
        elif payload is not None and len(payload):
            raise ValueError("invalid message")
        return tuple.__new__(kind, values)

    return _Converter(write, read)
