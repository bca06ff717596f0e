"""Tests the secret of a cluster, and the certificates that are derived from it: peers accept each other only if they have the same
secret."""

import os
import socket
import ssl
import stat
import tempfile
import threading
from pathlib import Path

import pytest

from grapevine.security.certificates import ANY_MEMBER, issue, peer_name
from grapevine.security.secret import InvalidSecret, check_secret, create_secret, new_secret, private_file, read_token

OLD, NEW, OTHER = new_secret(), new_secret(), new_secret()


def context(folder: Path, side: int, accepted: list[str], slot: int) -> ssl.SSLContext:
    """Return a TLS context for a peer that accepts these secrets. slot: the id of the peer. side: ssl.PROTOCOL_TLS_SERVER or
    ssl.PROTOCOL_TLS_CLIENT."""
    credentials, folder = issue(accepted, slot), folder / f"{side}-{slot}"
    folder.mkdir()
    (folder / "cert").write_bytes(credentials.certificate)
    (folder / "key").write_bytes(credentials.key)
    made = ssl.SSLContext(side)
    made.load_cert_chain(folder / "cert", folder / "key")
    made.load_verify_locations(cadata=credentials.authorities.decode())
    made.verify_mode = ssl.CERT_REQUIRED
    return made


def shake_hands(folder: Path, server: list[str], client: list[str], name: str) -> dict[str, object]:
    """Connect peer 2 as a client to peer 1 with TLS. Return the client's certificate as the server received it. Raise ssl.SSLError if the
    client refuses the connection.

    server, client: the secrets that each of the two peers accepts. name: the name that the client expects in the certificate of the
    server."""
    received: list[object] = []
    server_end, client_end = socket.socketpair()

    def serve() -> None:
        try:
            with context(folder, ssl.PROTOCOL_TLS_SERVER, server, 1).wrap_socket(server_end, server_side=True) as link:
                received.append(link.getpeercert())
                link.sendall(b"x")
        except ssl.SSLError as refused:
            received.append(refused)

    serving = threading.Thread(target=serve)
    serving.start()
    try:
        with context(folder, ssl.PROTOCOL_TLS_CLIENT, client, 2).wrap_socket(client_end, server_hostname=name) as link:
            link.recv(1)
    finally:
        client_end.close()
        serving.join(10)
    assert isinstance(received[0], dict), received
    return received[0]


@pytest.mark.slow
@pytest.mark.parametrize("name", [peer_name(1), ANY_MEMBER])
@pytest.mark.parametrize(
    ("server", "client"),
    [([OLD], [OLD]), ([OLD], [OLD, NEW]), ([OLD, NEW], [NEW, OLD]), ([NEW, OLD], [NEW])],
    ids=["before", "first restart", "second restart", "third restart"],
)
def test_members_accept_each_other_while_the_secret_changes(
    tmp_path: Path, server: list[str], client: list[str], name: str
) -> None:
    certificate = shake_hands(tmp_path, server, client, name)
    assert certificate["subjectAltName"] == (("DNS", peer_name(2)), ("DNS", ANY_MEMBER))


def test_a_member_refuses_the_certificate_of_an_unexpected_peer(tmp_path: Path) -> None:
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
        shake_hands(tmp_path, [OLD], [OLD], peer_name(3))


@pytest.mark.parametrize(
    ("server", "client"), [([OLD], [OTHER]), ([OTHER], [OLD, NEW]), ([OLD, NEW], [OTHER]), ([NEW], [OLD, NEW])]
)
def test_a_certificate_from_another_secret_is_refused(tmp_path: Path, server: list[str], client: list[str]) -> None:
    with pytest.raises(ssl.SSLError):
        shake_hands(tmp_path, server, client, ANY_MEMBER)


def test_the_read_token_is_the_same_on_every_machine_and_differs_between_secrets() -> None:
    assert read_token(OLD) == read_token(OLD) != read_token(NEW)


@pytest.mark.parametrize("secret", ["", "short", "a" * 64, "Zm6G5Ig4OZVBphxaSMd7"])
def test_a_weak_secret_is_refused_and_is_not_in_the_error_message(secret: str) -> None:
    with pytest.raises(InvalidSecret) as refused:
        check_secret(secret)
    assert len(secret) < 5 or secret not in str(refused.value)
    assert check_secret(f" {OLD}\n") == OLD


@pytest.mark.parametrize("home", ["missing", "read-only"])
def test_a_user_without_a_home_folder_has_a_private_file(
    home: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Containers often run as a user who has no home folder, or can't write there."""
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    if home == "missing":

        def no_home() -> Path:
            raise RuntimeError("Could not determine home directory.")

        monkeypatch.setattr(Path, "home", no_home)
    else:
        monkeypatch.setattr(Path, "home", lambda: tmp_path / "home")
        monkeypatch.setattr(os, "access", lambda path, mode: False)
    path = private_file()
    assert path.parent.parent == tmp_path
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert private_file().read_text() == path.read_text()
    other = os.getuid() + 1
    monkeypatch.setattr(os, "getuid", lambda: other)
    path.parent.rename(tmp_path / f"grapevine-{other}")
    with pytest.raises(PermissionError, match="belongs to another user"):
        private_file()


def test_a_secret_can_be_written_to_a_disk_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*_: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    path = tmp_path / "secret"
    assert create_secret(path)
    check_secret(path.read_text())
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert not create_secret(path)
    assert list(tmp_path.iterdir()) == [path]
