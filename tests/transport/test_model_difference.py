"""Tests how a peer describes the first tensor in which the model of another peer differs."""

import zlib

import pytest

from grapevine.transport.model_difference import MAX_TEXT_BYTES, TensorFacts, first_difference, pack, unpack

WEIGHT, BIAS = TensorFacts("fc.weight", (8, 4), "torch.float32"), TensorFacts("fc.bias", (8,), "torch.float32")


@pytest.mark.parametrize(
    ("remote", "expected"),
    [
        (
            [WEIGHT._replace(name="net.weight"), BIAS._replace(shape=(9,))],
            "it has fc.bias with shape [9] (float32), but this peer has fc.bias with shape [8] (float32)",
        ),
        (
            [WEIGHT, BIAS._replace(dtype="torch.bfloat16")],
            "it has fc.bias with shape [8] (bfloat16), but this peer has fc.bias with shape [8] (float32)",
        ),
        ([WEIGHT], "it lacks fc.bias with shape [8] (float32)"),
        ([WEIGHT, BIAS, BIAS._replace(name="scale")], "it has scale with shape [8] (float32), which this peer lacks"),
        ([WEIGHT, BIAS], ""),
        ([], ""),
    ],
)
def test_the_first_difference_is_named(remote: list[TensorFacts], expected: str) -> None:
    assert first_difference([WEIGHT, BIAS], unpack(pack(remote))) == expected


def test_a_model_with_ten_thousand_tensors_fits_into_a_message() -> None:
    tensors = [WEIGHT._replace(name=f"layers.{i // 100}.experts.{i % 100}.weight") for i in range(10_000)]
    assert unpack(pack(tensors)) == tensors


@pytest.mark.parametrize(
    "text",
    [b"5", b"[[1]]", b'[["a",[1e999],"b"]]', b"[" * 9999, b" " * MAX_TEXT_BYTES + b'[["a",[],"b"]]'],
    ids=range(5),
)
def test_an_invalid_list_counts_as_unknown(text: bytes) -> None:
    assert unpack(zlib.compress(text)) == unpack(text) == []
