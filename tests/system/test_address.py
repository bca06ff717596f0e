"""Tests the type that splits and joins HOST:PORT."""

import pytest

from grapevine.launch.addresses import address_here, unlisted_address
from grapevine.security.keyring import is_local
from grapevine.security.secret import new_secret
from grapevine.system.address import Address, host_of
from grapevine.system.exit_codes import ConfigError


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("10.0.0.1:7000", "10.0.0.1", 7000),
        ("GPU_box.lab:0", "GPU_box.lab", 0),
        ("[::1]:65535", "::1", 65535),
        ("[FE80::1%eth0]:1", "FE80::1%eth0", 1),
    ],
)
def test_an_address_keeps_its_spelling(text: str, host: str, port: int) -> None:
    assert Address.parse(text) == (host, port)
    assert str(Address(host, port)) == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "a",
        "a:",
        ":1",
        "a:65536",
        "a:-1",
        "a:1/",
        "a:1?b",
        "a\n:1",
        "::1:1",
        "[::1:1",
        "[a]:1",
        "3@127.0.0.1:1",
        "http://a:1",
    ],
)
def test_other_text_is_no_address(text: str) -> None:
    with pytest.raises(ConfigError, match=r"^--join: .* write HOST:PORT"):
        Address.parse(text, "--join")
    assert host_of(text) == ""
    assert not is_local(text)


def test_a_client_needs_a_port() -> None:
    with pytest.raises(ConfigError):
        Address.parse("a:0", needs_port=True)


def test_the_error_hides_the_secret_of_an_invitation() -> None:
    with pytest.raises(ConfigError, match=r"^'a:7000/\.\.\.' is not an address"):
        Address.parse(f"a:7000/{new_secret()}")


def test_derived_addresses_have_the_brackets_of_ipv6() -> None:
    assert (address_here("[::]:7000"), address_here("[::]:7000", 80)) == ("[::1]:7000", "[::1]:80")
    assert unlisted_address([], "[fd00::1]:7000") == ("[fd00::1]:7000", "[fd00::1]:7000")
