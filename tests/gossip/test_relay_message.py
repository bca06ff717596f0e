"""Tests the messages of the relay algorithm. They contain the largest values of a change, and peers refuse invalid messages."""

import numpy as np
import pytest
import torch

from grapevine.gossip.algorithms.relay import message as relay_message
from grapevine.gossip.algorithms.relay.message import LARGEST, LEAST_VALUES, SparseChange, decode, encode
from grapevine.transport.link import MAX_DATA

ACKNOWLEDGED = (bytes(range(16)), 7)
#: The number of bytes before the changes in a message.
HEAD = 36


def encode_largest(vector: torch.Tensor) -> tuple[bytes, SparseChange]:
    """Select the largest values of a vector and encode them for a message. Return the bytes, and the values after decoding."""
    generator = torch.Generator().manual_seed(0)
    sampled = torch.randint(max(len(vector), 1), (1 << 14 if len(vector) else 0,), generator=generator)
    large = (vector.abs() >= relay_message.threshold(vector[sampled], len(vector))).nonzero()[:, 0]
    positions = torch.from_numpy(relay_message.limit_positions(large.numpy(), len(vector)))
    return relay_message.encode_part(positions, vector[positions])


def make_body(*vectors: torch.Tensor) -> bytes:
    parts = b"".join(encode_largest(vector)[0] for vector in vectors)
    return encode(5.0, 2.0, 0.5, ACKNOWLEDGED, parts)


@pytest.mark.parametrize("size", [1, 50, 100_000])
def test_receiver_adds_what_the_sender_subtracts(size: int) -> None:
    vector = torch.randn(size, generator=torch.Generator().manual_seed(1)) ** 3
    data, part = encode_largest(vector)
    sender_sum, receiver_sum = torch.zeros(size), torch.zeros(size)
    part.add_to(sender_sum)
    change = decode(encode(7.0, 2.0, 0.5, ACKNOWLEDGED, data + encode_largest(vector[:0])[0]), (size, 0))
    assert change is not None
    assert change[:4] == (7.0, 2.0, 0.5, ACKNOWLEDGED)
    change.parts[0].add_to(receiver_sum)
    assert torch.equal(sender_sum, receiver_sum)


def test_omitted_values_are_sent_later() -> None:
    size = 20 * LEAST_VALUES
    pending = torch.randn(size, generator=torch.Generator().manual_seed(2))
    total, received = pending.clone(), torch.zeros(size)
    for _ in range(60):
        _, part = encode_largest(pending)
        assert len(part.values) < 1.3 * LEAST_VALUES
        part.add_to(received)
        pending.index_add_(0, part.positions, part.values, alpha=-1)
    assert float((received - total).norm()) < 0.05 * float(total.norm())


@pytest.mark.slow
def test_a_message_has_a_quarter_percent_of_the_bytes_of_a_large_model() -> None:
    size = 10_000_000
    data, _ = encode_largest(torch.randn(size, generator=torch.Generator().manual_seed(3)))
    assert 0.002 < len(data) / (4 * size) < 0.003


def test_equal_values_are_distributed_over_several_messages() -> None:
    """Some optimizers use only the signs of gradients. They change all values by the same amount, so no values are larger than the
    others."""
    pending = torch.ones(20 * LEAST_VALUES)
    for _ in range(20):
        _, part = encode_largest(pending)
        assert len(part.values) <= 2 * LEAST_VALUES
        part.add_to(pending, -1.0)
    assert float(pending.abs().max()) < 0.01


def test_large_change_takes_several_messages() -> None:
    vector = torch.tensor([2.5 * LARGEST])
    for _ in range(3):
        data, part = encode_largest(vector)
        assert decode(encode(0, 0, 0, ACKNOWLEDGED, data + encode_largest(vector[:0])[0]), (1, 0)) is not None
        vector[part.positions] -= part.values
    assert abs(float(vector[0])) < 1.0


def test_the_message_of_a_machine_that_was_suspended_for_a_week_is_valid() -> None:
    change = decode(encode(5.0, 1e-5, 7 * 86400.0, ACKNOWLEDGED, 2 * bytes(12)), (1, 1))
    assert change is not None
    assert change.seconds == relay_message.MOST_SECONDS


def test_infinite_values_are_not_sent() -> None:
    data, part = encode_largest(torch.tensor([1.0, float("inf")]))
    assert len(part.values) == 0
    assert decode(encode(0, 0, 0, ACKNOWLEDGED, 2 * data), (2, 2)) is not None


def test_invalid_bytes_are_refused() -> None:
    size = 1000
    vector = torch.randn(size, generator=torch.Generator().manual_seed(4))
    valid_body = make_body(vector, vector[:10])
    assert decode(valid_body, (size, 10)) is not None
    assert decode(valid_body, (size // 2, 10)) is None, "the message is for a model of another size"
    assert decode(valid_body[:-1], (size, 10)) is None
    assert decode(valid_body + b"\0", (size, 10)) is None
    assert decode(b"", (size, 10)) is None
    for at, format, value in ((0, "<f8", 1e300), (0, "<f8", -1.0), (12, "<f4", 1e30)):
        number = np.array(value, format).tobytes()
        assert decode(valid_body[:at] + number + valid_body[at + len(number) :], (size, 10)) is None, (
            f"{value} at byte {at}"
        )
    scale_at = HEAD + 8
    for scale in (float("nan"), float("inf"), -1.0, 1e30):
        assert (
            decode(valid_body[:scale_at] + np.float32(scale).tobytes() + valid_body[scale_at + 4 :], (size, 10)) is None
        )


def test_damaged_messages_are_rejected_or_finite() -> None:
    generator = np.random.default_rng(0)
    valid_body = bytearray(make_body(torch.randn(300), torch.randn(5)))
    for _ in range(500):
        damaged = valid_body.copy()
        for at in generator.integers(len(damaged), size=3):
            damaged[at] = int(generator.integers(256))
        decoded = relay_message.decode(bytes(damaged), (300, 5))
        if decoded is not None:
            target = torch.zeros(300)
            decoded.parts[0].add_to(target)
            assert torch.isfinite(target).all()


@pytest.mark.slow
@pytest.mark.parametrize("size", [1_000_000_000, 3_000_000_000])
def test_the_largest_message_of_a_large_model_fits_into_one_of_the_transport(size: int) -> None:
    positions = torch.arange(2 * relay_message.usual_count(size))
    positions[-1] = size - 1  # one long gap needs the most bytes
    assert len(relay_message.encode_part(positions, torch.ones(len(positions)))[0]) < MAX_DATA
