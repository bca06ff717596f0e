"""Reads and writes invitations. An invitation is HOST:PORT/SECRET, and replaces the address of a running peer of a task."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from grapevine.launch.addresses import check_address
from grapevine.options.plug_ins import PLUG_IN_OPTIONS, names_class
from grapevine.options.task_names import file_of
from grapevine.security.keyring import Keyring, find_keyring, is_local, keyrings_for, keyrings_of_runs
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


def keyrings_to_try(address: str, chosen: Keyring | None) -> list[Keyring]:
    """Return the keys that a running peer may accept. Without `chosen`, these are the secrets of this user's runs. Raise ConfigError."""
    launched = [] if chosen else keyrings_of_runs()
    return [*launched, *keyrings_for(address, chosen)] if is_local(address) or not launched else launched


def named_classes(options: object) -> dict[str, str]:
    """Return the task and the plug-ins that a new host must copy and name, given a `Config` or a peer's status."""
    names = ("task", *PLUG_IN_OPTIONS)
    classes = {name: getattr(options, name) for name in names if names_class(name, getattr(options, name))}
    if os.path.isabs(classes.get("task", "")):  # the other host has other folders
        classes["task"] = os.path.basename(classes["task"])
    return classes


def files_to_copy(classes: Mapping[str, str]) -> list[str]:
    return [*dict.fromkeys(map(file_of, classes.values()))]


def join_command(invitation: str, classes: Mapping[str, str], *, is_script: bool = False) -> str:
    options = (word for name, spec in classes.items() for word in (f"--{name}", spec))
    return shlex.join(["grapevine", *(("run", "--join") if is_script else ("join",)), invitation, *options])
