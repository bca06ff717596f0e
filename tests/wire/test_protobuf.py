"""Tests the protobuf encoding with random values for every message of both synchronous engines."""

import random
import subprocess
import sys
from functools import cache
from types import UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

import pytest
from torch import Tensor

from grapevine.balancing.shards import ShardRange
from grapevine.scripts.forward.protocol import messages as calls
from grapevine.shared_batch import messages as batches
from grapevine.wire.encoding import Bits, Encoding
from grapevine.wire.protobuf import ProtobufEncoding
from tests.wire.fuzzing import mutated

ENGINES: dict[str, tuple[Any, str, Any]] = {
    "shared_calls": (calls.PeerMessage, "data", b""),
    "shared_batches": (batches.Message, "vector", None),
}
VALUES: dict[Any, list[Any]] = {
    bool: [False, True],
    int: [-1, 0, 1, 7, 2**53 - 1],
    float: [0.0, 0.1, 1e308],
    str: ["", "ff"],
    bytes: [b""],
    Bits: [0, 1 << 80],
    ShardRange: [ShardRange(0.0, 0.0), ShardRange(0.1, 1.0)],
    Tensor: [None],
}
hints_of = cache(get_type_hints)


def example(kind: Any, chance: random.Random) -> Any:
    origin, arguments = get_origin(kind), get_args(kind)
    if kind in VALUES or origin is Literal:
        return chance.choice(VALUES.get(kind, arguments))
    if origin is Annotated:
        return example(arguments[0], chance)
    if origin in (Union, UnionType):
        return chance.choice([None, example(arguments[0], chance)])
    if origin is dict:
        size = chance.randrange(arguments[1] is ShardRange, 4)
        return {example(int, chance): example(arguments[1], chance) for _ in range(size)}
    if origin is tuple:
        kinds = arguments[:1] * chance.randrange(3) if ... in arguments else arguments
        return tuple(example(each, chance) for each in kinds)
    return kind(*(example(each, chance) for each in hints_of(kind, include_extras=True).values()))


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_every_field_survives_and_only_valid_values_are_accepted(engine: str) -> None:
    """The JSON encoding is the reference for what is valid."""
    classes, name, payload = ENGINES[engine]
    encoding = ProtobufEncoding[Any](f"grapevine.v1.{engine}.Envelope", classes, name)
    reference = Encoding[Any](classes)
    chance = random.Random(0)
    num_rejected = 0
    for kind in get_args(classes) * 100:
        message = example(kind, chance)
        header = encoding.encode(message)
        assert repr(encoding.decode(header, payload)) == repr(message)
        at = chance.randrange(len(header))
        with pytest.raises(ValueError, match="invalid"):
            encoding.decode(header[:at], payload)
        for damaged in mutated(engine, header, chance), header[:at] + chance.randbytes(1) + header[at + 1 :]:
            try:
                accepted = encoding.decode(damaged, payload)
            except ValueError:
                num_rejected += 1
            else:
                assert repr(reference.decode(reference.encode(accepted))) == repr(accepted)
    assert 0 < num_rejected < 200 * len(get_args(classes))


@pytest.mark.parametrize(
    ("name", "fields", "problem"),
    [
        ("Gone", {"peer": int, "reason": str}, "only one of them has .'reason'"),
        ("Gone", {}, "only one of them has .'peer'"),
        ("Gone", {"peer": float}, "TYPE_DOUBLE"),
        ("Gone", {"peer": int | None}, "must be optional"),
        ("Gone", {"peer": tuple[int, ...]}, "can't hold"),
        ("Left", {"machine": int}, "only one of them has .'Gone', 'Left'"),
    ],
)
def test_a_tuple_must_agree_with_the_schema(name: str, fields: dict[str, Any], problem: str) -> None:
    make: Any = NamedTuple
    classes = make(name, [*fields.items()])
    for each in set(get_args(batches.Message)) - {batches.Gone}:
        classes |= each
    with pytest.raises(TypeError, match=problem):
        ProtobufEncoding[Any]("grapevine.v1.shared_batches.Envelope", classes, "vector").encode(batches.Beat())


SCRIPT = """
import os, sys
import grapevine.scripts.forward.hooks.call_loop, grapevine.scripts.script_process
from grapevine.scripts.forward.protocol.encoding import decode, encode
from grapevine.scripts.forward.protocol.messages import Fingerprint, FingerprintReport
os.environ["PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"] = "python"
mark = FingerprintReport((1, 0), Fingerprint(inputs=((), (1.0,))))
assert decode(encode(mark)) == mark
from google.protobuf.internal import api_implementation
assert api_implementation.Type() == "python" and "grpc" not in sys.modules
"""


@pytest.mark.processes
def test_a_script_can_choose_its_implementation_of_protobuf() -> None:
    subprocess.run([sys.executable, "-c", SCRIPT], check=True, timeout=120)
