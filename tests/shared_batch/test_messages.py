"""Tests how the messages of machines that share batches are encoded."""

from multiprocessing import Pipe

import pytest
from google.protobuf import text_format

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.scripts.channel.engines import ENGINE_ENCODING
from grapevine.scripts.channel.shared_batches import GradientReduced, StepGradient
from grapevine.shared_batch.messages import Done, Gradient, Message, Origin, decode, encode
from grapevine.sites.channel.connection import receive, send
from grapevine.sites.channel.gossip import MixedModel, StepsReport
from grapevine.sites.channel.messages import DaemonFailed
from tests.wire.fuzzing import envelope_of

#: A model with 100,000 parameters, of which the last one has a gradient.
MANY = 1 << 100_000


@pytest.mark.parametrize(
    "message",
    [
        Gradient(3, Contribution("model", 2.0, MANY, True, ""), 0.1, 2.0, 4, 100_000, None),
        Done(Origin(3, 1, 0), Origin(4, 1, 0), AllReduceResult(2.0, MANY, True, ""), None, (), None, 16),
    ],
)
def test_a_model_can_have_any_number_of_parameters(message: Message) -> None:
    assert decode(encode(message)) == message


def test_a_loop_and_its_daemon_can_exchange_models_with_any_number_of_parameters() -> None:
    loop, daemon = Pipe()
    step = StepGradient(0, Contribution("model", 2.0, MANY, True, ""), 0.1, 2.0, 4)
    result = GradientReduced(AllReduceResult(2.0, MANY, True, ""), None, 0, saves=False)
    send(loop, step, ENGINE_ENCODING)
    assert receive(daemon, ENGINE_ENCODING) == step
    send(daemon, result, ENGINE_ENCODING)
    assert receive(loop, ENGINE_ENCODING) == result


def test_a_script_and_the_daemon_of_a_site_understand_each_other() -> None:
    loop, daemon = Pipe()
    send(loop, StepsReport(loss=1.0), ENGINE_ENCODING)
    assert receive(daemon) == StepsReport(loss=1.0)
    send(daemon, MixedModel())
    assert receive(loop, ENGINE_ENCODING) == MixedModel()


@pytest.mark.parametrize(
    "text",
    [
        "",
        "hello { step: -5 }",
        "hello { step: 9007199254740992 }",
        "join { whole_seconds: nan }",
        "welcome { }",
        "rest { plan { } }",
        "rest { plan { parts { peers: 1 parts { start: 0.5 stop: 0.2 } } } }",
        "close { size { } }",
        "close { size { } wire: 9 }",
        "close { size { } wire: 1 receivers: -2 }",
        "close { size { } wire: 1 weights { peers: 1 } }",
        "close { size { } wire: 1 weights { peers: [1, 1] values: [1, 1] } }",
    ],
)
def test_invalid_values_are_refused(text: str) -> None:
    header = text_format.Parse(text, envelope_of("shared_batches")()).SerializeToString()
    assert decode(len(header).to_bytes(4, "little") + header) is None


@pytest.mark.parametrize(
    "data",
    [
        pytest.param("", id="empty"),
        pytest.param("05000000 0a02 0802", id="truncated"),
        pytest.param("04000000 0a02 7802", id="unknown field"),
        pytest.param("04000000 0a02 0a00", id="wrong type"),
        pytest.param("04000000 0a00 1200", id="two messages"),
        pytest.param("05000000 6203 0a01ff", id="not UTF-8"),
        pytest.param("02000000 0a00 00000000", id="unexpected vector"),
        pytest.param("02000000 1a00 000000", id="incomplete vector"),
    ],
)
def test_invalid_bytes_are_refused(data: str) -> None:
    assert decode(bytes.fromhex(data)) is None


def test_an_error_with_the_name_of_any_file_reaches_the_loop() -> None:
    loop, daemon = Pipe()
    failed = DaemonFailed("can't read \udc80", 2)
    send(daemon, failed)
    assert receive(loop) == failed
