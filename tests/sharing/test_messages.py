"""Tests how the messages of machines that share batches are encoded."""

from __future__ import annotations

from multiprocessing import Pipe

import pytest

from grapevine.loop import channel
from grapevine.sharing.contribution import Contribution, Sum
from grapevine.sharing.messages import Done, Gradient, Message, Origin, decode, encode

#: A model with 100,000 parameters, of which the last one has a gradient.
MANY = 1 << 100_000


@pytest.mark.parametrize(
    "message",
    [
        Gradient(3, Contribution("model", 2.0, MANY, True, ""), 0.1, 2.0, 4, 100_000, None),
        Done(Origin(3, 1, 0), Origin(4, 1, 0), Sum(2.0, MANY, True, ""), None, (), None, 16),
    ],
)
def test_a_model_can_have_any_number_of_parameters(message: Message) -> None:
    assert decode(encode(message)) == message


def test_a_loop_and_its_daemon_can_exchange_models_with_any_number_of_parameters() -> None:
    loop, daemon = Pipe()
    step = channel.Step(0, Contribution("model", 2.0, MANY, True, ""), 0.1, 2.0, 4, 0, None)
    result = channel.Summed(Sum(2.0, MANY, True, ""), None, 0, saves=False)
    channel.send(loop, step)
    assert channel.receive(daemon) == step
    channel.send(daemon, result)
    assert channel.receive(loop) == result
