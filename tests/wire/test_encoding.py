"""Tests the JSON encoding of named tuples."""

import math
import os
from typing import NamedTuple

import pytest

from grapevine.wire.encoding import Amount, Encoding, Items, Number


class Report(NamedTuple):
    path: str
    losses: tuple[float, ...]
    seconds: dict[Number, Amount]
    peers: Items[Number]


ENCODING = Encoding[Report](Report)


def test_all_floats_and_file_names_survive() -> None:
    report = Report(os.fsdecode(b"caf\xe9"), (math.nan, math.inf, -0.0, 0.1 + 0.2), {3: 0.5}, (-1, 2**53 - 1))
    assert repr(ENCODING.decode(ENCODING.encode(report))) == repr(report)


@pytest.mark.parametrize(
    "fields",
    [
        "[1,[],{},[]]",
        '["",[null],{},[]]',
        '["",[],{"0":NaN},[]]',
        '["",[],{"-2":1},[]]',
        '["",[],{},[0.5]]',
        '["",[],{},[9007199254740992]]',
        '["",[],{}]',
        '["",[],{},[],0]',
        pytest.param("[" * 100_000, id="nested"),
    ],
)
def test_a_value_outside_its_annotation_is_rejected(fields: str) -> None:
    with pytest.raises(ValueError, match=r"^invalid message$"):
        ENCODING.decode(f"[0,{fields}]".encode())
