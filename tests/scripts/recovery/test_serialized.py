"""Replacing the values of tensors inside serialized data."""

import io
import zipfile

import torch

from grapevine.scripts.runtime.recovery.serialized import tensor_ranges, update_checksums


def saved(value: float) -> bytes:
    torch.save([torch.full((size,), value) for size in (3, 0, 100)], buffer := io.BytesIO())
    return buffer.getvalue()


def test_an_archive_with_replaced_values_is_a_valid_zip_file() -> None:
    stale, current = bytearray(saved(1.0)), saved(2.0)
    for place in tensor_ranges(current):
        stale[place] = current[place]
    assert zipfile.ZipFile(io.BytesIO(stale)).testzip() is not None
    update_checksums(stale)
    assert zipfile.ZipFile(io.BytesIO(stale)).testzip() is None
    assert torch.cat(torch.load(io.BytesIO(stale))).tolist() == [2.0] * 103
