"""Reads invitations. An invitation is HOST:PORT/SECRET, and replaces the address of a running peer."""

import os
from pathlib import Path
from typing import Final

from grapevine.launch.addresses import check_address
from grapevine.security.keyring import Keyring, find_keyring
from grapevine.security.secret import InvalidSecret, check_secret
from grapevine.system.exit_codes import ConfigError
from grapevine.system.restart import as_typed

#: What a chat or a sentence adds around an invitation.
PUNCTUATION: Final = " \t\r\n'\"`<>.,\u2018\u2019\u201c\u201d"


def read_invitation(text: str, secret_file: Path | None, certificates: Path | None) -> tuple[str, Keyring | None]:
    """Return the address in an invitation or a plain address, and the keys that the user has set. No error contains the secret."""
    address, _, secret = as_typed(text).strip(PUNCTUATION).partition("/")
    check_address(address)
    if not secret:
        return address, find_keyring(certificates, secret_file, os.environ)
    if secret_file or certificates:
        raise ConfigError(
            f"{'--secret-file' if secret_file else '--certificates'}: the invitation has a secret; leave out one of them"
        )
    try:
        return address, Keyring((check_secret(secret),))
    except InvalidSecret:
        raise ConfigError(f"the secret after {address}/ is incomplete; copy the whole invitation") from None
