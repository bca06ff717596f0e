"""Tests `grapevine certificates`, and how a process reads the revocation list."""

import shutil
from pathlib import Path

import pytest

from grapevine.security.certificates import names_in
from grapevine.security.keyring import find_keyring
from grapevine.security.revocation import RevocationList
from grapevine.system.exit_codes import ConfigError, ExitCode
from tests.conftest import Grapevine


@pytest.fixture(autouse=True)
def _authority(grapevine: Grapevine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert grapevine("certificates", "issue", "ca", "0", "1", "2,3").code == 0


def test_a_site_gets_only_its_own_key() -> None:
    assert {path.name for path in Path("ca/peer-2").iterdir()} == {"ca.crt", "ca.crl", "tls.crt", "tls.key"}
    assert names_in(Path("ca/peer-2/tls.crt").read_bytes())[:2] == ["peer-2.grapevine", "peer-3.grapevine"]
    assert not Path("ca/peer-2/tls.key").stat().st_mode & 0o077


@pytest.mark.slow
def test_revocations_accumulate(grapevine: Grapevine) -> None:
    for peer in "13":
        assert grapevine("certificates", "revoke", "ca", peer).code == 0
    assert find_keyring(Path("ca/peer-0"), None, {})
    for folder in ("ca/peer-1", "ca/peer-2"):
        with pytest.raises(ConfigError, match="is revoked"):
            find_keyring(Path(folder), None, {})


def test_an_older_or_damaged_list_does_not_undo_a_revocation(grapevine: Grapevine) -> None:
    path = Path("ca/peer-0/ca.crl")
    older = path.read_bytes()
    grapevine("certificates", "revoke", "ca", "1")
    revocations = RevocationList(path, Path("ca/peer-0/ca.crt").read_bytes())
    for content in (older, older[:50]):
        path.write_bytes(content)
        assert revocations.is_revoked(Path("ca/peer-1/tls.crt").read_bytes())
    with pytest.raises(ConfigError, match="not a certificate revocation list"):
        find_keyring(path.parent, None, {})


def test_the_list_of_another_authority_is_an_error(grapevine: Grapevine) -> None:
    grapevine("certificates", "issue", "other", "0")
    shutil.copy("other/ca.crl", "ca/peer-0")
    with pytest.raises(ConfigError, match="not signed by an authority"):
        find_keyring(Path("ca/peer-0"), None, {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("issue ca 4 3", "peer 3 already has a certificate"),
        ("issue ca 4 4", "listed twice"),
        ("issue ca berlin", "not a peer id"),
        ("issue ca/peer-0 4", "has no valid ca.secret"),
        ("issue ca/ca.crl 4", "can't use"),
        ("revoke ca 4", "has no certificate"),
        ("revoke nowhere 0", "has no valid ca.secret"),
    ],
)
def test_invalid_arguments_are_an_error(grapevine: Grapevine, words: str, message: str) -> None:
    result = grapevine("certificates", *words.split())
    assert result.code == ExitCode.CONFIG
    assert message in result.err
    assert not Path("ca/peer-4").exists()
