"""Names and messages of users reach the terminal as text."""

import io
import logging

import pytest
from rich.table import Table
from rich.text import Text

from grapevine.cli.status import tables
from grapevine.members.validation import Validation
from grapevine.monitoring.terminal.console import LiteralConsole, make_console, validation_text
from grapevine.options.config import validated
from grapevine.system.logs import TextLines
from grapevine.system.own_process import print_notice
from grapevine.wire.gossip_pb2 import Neighbor, StatusReply

NAMES = [
    ("recall[cat]", "recall[cat]"),
    ("errors [/s]", "errors [/s]"),
    ("top:100:", "top:100:"),
    ("\x1b[31mrose\x1b[0m", "rose"),
    ("a\x1b[2J\r\x07\x9bb", "a[2Jb"),
]


@pytest.mark.parametrize(("name", "shown"), NAMES)
def test_a_name_is_printed_as_text(name: str, shown: str, capsys: pytest.CaptureFixture[str]) -> None:
    table = Table(box=None, show_header=False, padding=0)
    table.add_row(name)
    for renderable in (name, Text(name), table):
        make_console().print(renderable)
    print_notice(name)
    out, err = capsys.readouterr()
    assert ([line.rstrip() for line in out.splitlines()], err) == ([shown] * 3, f"grapevine: {shown}\n")
    assert TextLines().format(logging.makeLogRecord({"msg": name})) == shown


@pytest.mark.parametrize(("name", "shown"), NAMES)
def test_a_status_shows_the_task_and_the_addresses_as_text(name: str, shown: str) -> None:
    reply = StatusReply(task=name, neighbors=[Neighbor(address=name)])
    console = LiteralConsole(file=(output := io.StringIO()), width=200)
    console.print(*tables(reply))
    assert output.getvalue().count(shown) == 2


@pytest.mark.parametrize(
    ("peers", "algorithm", "name"),
    [(1, "dpsgd", "the model"), (3, "shared-batch", "the model"), (3, "dpsgd", "peer 0's replica")],
)
def test_a_replica_is_named_only_if_there_are_several_models(peers: int, algorithm: str, name: str) -> None:
    seen, config = (
        Validation(1, 0, "replica", 9, 72, 1.0, 0.5, None),
        validated({"peers": peers, "algorithm": algorithm}),
    )
    assert validation_text(seen, config) == f"validation of {name} in round 9: test loss 0.5000"
