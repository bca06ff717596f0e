"""Tests snapshots, which contain the complete state of a peer. Checkpoints and joining peers use them.

A snapshot must not change when it is written and read. Damaged bytes must cause an error message, and must not end the process.
"""

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import load

from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot, digest_tree, read
from tests.checkpoints.packed import unpack

ADAM = {
    "state": {0: {"step": torch.tensor(3.0), "exp_avg": torch.randn(5)}},
    "param_groups": [{"lr": 0.1, "betas": (0.9, 0.999), "foreach": None, "params": [0]}],
}


def snapshot() -> Snapshot:
    return Snapshot(
        settings={"task": "digits", "peers": 4},
        fingerprint="f00d",
        peer=2,
        round=7,
        samples_clock=896,
        seconds=12.5,
        position=224,
        model=torch.randn(5),
        integers={"norm.num_batches_tracked": torch.tensor(7)},
        optimizer=ADAM,
        edges={3: [torch.randn(5), 17]},
        algorithm={"velocity": torch.randn(5), "loss": float("inf"), "mask": torch.tensor([True, False, True])},
    )


@pytest.mark.parametrize(
    ("parts", "number"), [({}, 1), ({"task_state": {"a": 1}}, 2), ({"optimizer": {"names": ""}}, 3)]
)
def test_a_snapshot_has_the_lowest_format_that_it_needs(parts: dict[str, Any], number: int) -> None:
    packed = replace(snapshot(), **parts).pack().numpy().tobytes()
    header = json.loads(packed[8 : 8 + int.from_bytes(packed[:8], "little")])
    assert header["__metadata__"]["format"] == str(number)
    assert unpack(packed).round == 7


def test_a_snapshot_is_a_safetensors_file_and_is_read_completely() -> None:
    before = snapshot()
    packed = before.pack().numpy().tobytes()
    assert torch.equal(load(packed)["model"], before.model)
    after = unpack(packed)
    assert (after.settings, after.peer, after.round, after.samples_clock, after.seconds, after.position) == (
        *(before.settings, before.peer, before.round),
        *(before.samples_clock, before.seconds, before.position),
    )
    assert torch.equal(after.model, before.model)
    assert after.integers["norm.num_batches_tracked"] == 7
    assert torch.equal(after.optimizer["state"][0]["exp_avg"], ADAM["state"][0]["exp_avg"])  # type: ignore[index]
    assert after.optimizer["param_groups"][0]["betas"] == [0.9, 0.999]
    assert torch.equal(after.edges[3][0], before.edges[3][0])
    assert after.algorithm["loss"] == float("inf")
    assert after.algorithm["mask"].tolist() == [True, False, True]


def test_the_error_names_an_unsupported_value() -> None:
    with pytest.raises(BadSnapshot, match=r"can't store algorithm\.plan, which is a set"):
        replace(snapshot(), algorithm={"plan": {1, 2}}).pack()


def test_a_file_of_a_newer_version_is_refused() -> None:
    packed = snapshot().pack().numpy().tobytes().replace(b'"format": "1"', b'"format": "9"')
    with pytest.raises(BadSnapshot, match="only reads formats up to 3; update Grapevine"):
        unpack(packed)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.data())
def test_damaged_bytes_raise_only_bad_snapshot(data: st.DataObject) -> None:
    packed = bytearray(snapshot().pack().numpy().tobytes())
    if data.draw(st.booleans()):
        packed = packed[: data.draw(st.integers(0, len(packed) - 1))]
    else:
        packed[data.draw(st.integers(0, len(packed) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    with suppress(BadSnapshot):  # any other exception fails the test; a flipped bit in a number is not detected
        unpack(packed)


def test_a_changed_number_in_a_file_is_detected(tmp_path: Path) -> None:
    path, packed = tmp_path / "checkpoint", bytearray(snapshot().pack().numpy().tobytes())
    path.write_bytes(packed)
    assert read(path).round == 7
    path.write_bytes(packed.replace(b'"round\\", 7', b'"round\\", 6'))
    with pytest.raises(BadSnapshot, match="damaged"):
        read(path)
    packed[-10] ^= 1
    path.write_bytes(packed)
    with pytest.raises(BadSnapshot, match="damaged"):
        read(path, values=False)
    path.write_bytes(packed.replace(b"crc32", b"other"))  # earlier versions wrote no checksum
    assert read(path).round == 7


@pytest.mark.parametrize("metadata", [None, {}, {"snapshot": "[]", "format": "1"}, {"snapshot": "{}", "format": "x"}])
def test_another_file_is_refused(metadata: dict[str, str] | None) -> None:
    header = json.dumps({} if metadata is None else {"__metadata__": metadata}).encode()
    with pytest.raises(BadSnapshot):
        unpack(len(header).to_bytes(8, "little") + header)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64, torch.int64, torch.bool])
def test_the_digest_of_a_tree_depends_on_its_values_and_not_on_their_place_in_memory(dtype: torch.dtype) -> None:
    x = torch.arange(12).remainder(5).to(dtype).view(3, 4)
    views = [
        x,
        x.T,
        x.view(2, 6),
        x[1:],
        x[:2],
        x[::2],
        x[:1, 1],
        x[0, 0],
        x[0, 1],
        x[:0],
        x.to(torch.int8 if dtype == torch.bool else torch.bool),
    ]
    digests = [digest_tree({"x": view}) for view in views]
    assert len(set(digests)) == len(views)
    assert digests == [digest_tree({"x": view.clone(memory_format=torch.contiguous_format)}) for view in views]
