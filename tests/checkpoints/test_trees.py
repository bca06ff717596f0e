"""A packed tree is restored exactly, whatever the size of its header."""

import pytest
import torch

from grapevine.checkpoints.packing import DTYPES
from grapevine.checkpoints.snapshot import BadSnapshot, digest_tree, pack_tree, unpack_tree


def test_all_dtypes_and_shapes_are_restored() -> None:
    tree = [(9 * torch.rand(shape)).to(dtype) for dtype in DTYPES for shape in ((), (0, 2), (3, 1))]
    assert digest_tree(unpack_tree(pack_tree(tree).numpy().tobytes())) == digest_tree(tree)


@pytest.mark.slow
def test_a_header_can_exceed_the_limit_of_safetensors() -> None:
    data, padding = pack_tree("text").numpy().tobytes()[8:], 10**8
    assert unpack_tree((len(data) + padding).to_bytes(8, "little") + data + b" " * padding) == "text"


def test_damaged_bytes_are_refused() -> None:
    data = pack_tree([torch.ones(1), torch.ones(1)]).numpy().tobytes()
    changes = (b"[4, 8]", b"[0, 4]"), (b"[1]", b"[2]"), (b"F32", b"F64"), (b"F32", b"F33")
    for damaged in (data + b" ", *(data[:end] for end in range(len(data))), *(data.replace(*each) for each in changes)):
        with pytest.raises(BadSnapshot):
            unpack_tree(damaged)
