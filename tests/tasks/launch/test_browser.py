"""Tests how `grapevine up --open` opens the web page of a peer: the address of the page, and what happens without a usable browser."""

import webbrowser

import pytest

from grapevine.launch.addresses import page_address, page_listen
from grapevine.security.keyring import new_keyring
from grapevine.tasks.launch.up import open_in_browser


@pytest.mark.parametrize(
    ("listen", "address"),
    [
        ("127.0.0.1:0", "http://127.0.0.1:9100/"),
        ("0.0.0.0:7000", "http://127.0.0.1:9100/?token=TOKEN"),
        ("[::]:7000", "http://[::1]:9100/?token=TOKEN"),
        ("[::1]:7000", "http://[::1]:9100/"),
        ("peer-3:7000", "http://peer-3:9100/?token=TOKEN"),
    ],
)
def test_the_address_of_a_page_has_a_read_token_unless_it_is_on_loopback(listen: str, address: str) -> None:
    keyring = new_keyring()
    assert page_address(listen, 9100, keyring) == address.replace("TOKEN", keyring.read_tokens()[0])


@pytest.mark.parametrize(
    ("listen", "port", "address"),
    [
        ("0.0.0.0:7000", 0, "127.0.0.1:0"),
        ("203.0.113.5:7000", 0, "127.0.0.1:0"),
        ("[::1]:7000", 0, "[::1]:0"),
        ("0.0.0.0:7000", 9100, "0.0.0.0:9100"),
    ],
)
def test_only_a_chosen_port_opens_the_page_to_other_hosts(listen: str, port: int, address: str) -> None:
    assert page_listen(listen, port) == address


@pytest.mark.parametrize("command", ["w3m", "/no/such/browser"])
def test_browsers_that_need_the_terminal_or_do_not_exist_are_not_used(
    command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(webbrowser, "get", lambda: webbrowser.GenericBrowser(command))
    failures: list[bool] = []
    open_in_browser("http://127.0.0.1:1/", lambda: failures.append(True)).join(10)
    assert failures == [True]


def test_a_machine_without_browsers_reports_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webbrowser, "_tryorder", [])
    failures: list[bool] = []
    open_in_browser("http://127.0.0.1:1/", lambda: failures.append(True)).join(10)
    assert failures == [True]
