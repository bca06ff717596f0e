"""Tests the reader of the log in checkpoints of formats 1 and 2."""

import pytest

from grapevine.scripts.forward.daemon.legacy_log import decode_legacy
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import LogEntry, SharedValue

ENTRY = '[0,[[3,0],"Net",[[0.1],[2.0],[[1.0,Infinity]],0.01],{"1":5,"0":3},{"1":0,"0":0},false,0.5,0.25,null]]'


def stored(header: str) -> bytes:
    return b"\xff\xff\xff\xff" + len(header).to_bytes(4, "little") + header.encode() + b"data"


def test_entries_and_facts_are_read() -> None:
    fingerprint = Fingerprint((0.1,), (2.0,), ((1.0, float("inf")),), 0.01)
    expected = LogEntry((3, 0), "Net", fingerprint, {1: 5, 0: 3}, {1: 0, 0: 0}, seconds=0.5, gap=0.25, data=b"data")
    assert repr(decode_legacy(stored(ENTRY))) == repr(expected)
    assert decode_legacy(stored("[10,[7,true,null]]")) == SharedValue(7, True, b"data")


@pytest.mark.parametrize(
    "header", ["", "5", "[4,[{},{},true]]", "[10,[7,1,null]]", ENTRY.replace("[3,0]", "[]"), ENTRY.replace(":5", ":0")]
)
def test_other_bytes_are_rejected(header: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011
        decode_legacy(stored(header))
