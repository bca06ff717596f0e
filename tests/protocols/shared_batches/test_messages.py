"""Tests how the messages of machines that share batches are encoded."""

from __future__ import annotations

from multiprocessing import Pipe

import pytest

from grapevine.allreduce.contribution import Contribution, Sum
from grapevine.channel.connection import receive, send
from grapevine.channel.messages import DaemonFailed
from grapevine.channel.shared_batches import Step, Summed
from grapevine.protocols.shared_batches.messages import Done, Gradient, Message, Origin, decode, encode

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
    step = Step(0, Contribution("model", 2.0, MANY, True, ""), 0.1, 2.0, 4)
    result = Summed(Sum(2.0, MANY, True, ""), None, 0, saves=False)
    send(loop, step)
    assert receive(daemon) == step
    send(daemon, result)
    assert receive(loop) == result


@pytest.mark.parametrize(
    "header",
    [
        "",
        "7",
        "[99,[]]",
        '["a",[]]',
        "[" * 100_000,
        "[0,[1,2]]",
        "[0,[1,2,-5,false]]",
        '[1,[null,"",false,NaN]]',
        "[3,[[0,0,0],null,[{},0]]]",
        '[3,[[0,0,0],null,[{"1":[0.5,0.2]},0]]]',
        '[5,[0,0,{"1":1},[],[4,0],"top-k"]]',
    ],
    ids=lambda header: header[:40],
)
def test_invalid_messages_are_refused(header: str) -> None:
    assert decode(len(header).to_bytes(4, "little") + header.encode()) is None


def test_an_error_with_the_name_of_any_file_reaches_the_loop() -> None:
    loop, daemon = Pipe()
    failed = DaemonFailed("can't read \udc80", 2)
    send(daemon, failed)
    assert receive(loop) == failed
