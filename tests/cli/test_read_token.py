"""Tests that the read token of a public page is on a terminal and in a private file, but in no log."""

import io
import logging
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from grapevine.cli import standalone
from grapevine.daemon.base_peer import BoundPorts
from grapevine.monitoring.terminal.console import Reporter
from grapevine.security.keyring import new_keyring
from grapevine.security.secret import state_folder, store_read_token


@pytest.mark.parametrize("as_json", [False, True])
@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_a_terminal_gets_the_token(caplog: pytest.LogCaptureFixture, as_json: bool, is_terminal: bool) -> None:
    class Output(io.StringIO):
        def isatty(self) -> bool:
            return is_terminal

    config = SimpleNamespace(listen="0.0.0.0:7000", metrics_port=9100, page=None, peers=2)
    slot: Any = SimpleNamespace(config=config, number=0, keyring=new_keyring())
    reporter = Reporter(Console(file=(out := Output()), width=200, color_system=None))
    reporter.as_json = as_json
    with caplog.at_level(logging.INFO):
        standalone._announce(slot, BoundPorts(0, "0.0.0.0:7000", 9100), reporter)
    written = out.getvalue() + str([vars(each) for each in caplog.records])
    assert "http://127.0.0.1:9100/" in written
    assert (slot.keyring.read_tokens()[0] in written) == (is_terminal and not as_json)


def test_the_file_has_the_token_of_the_last_run_and_is_private() -> None:
    for token in ("old", "new"):
        store_read_token(token, 9100)
    path = state_folder() / "read-token-9100"
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("new", 0o600)
