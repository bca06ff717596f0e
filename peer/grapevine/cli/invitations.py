"""Finds the keys for a running peer, and writes the commands with which a new host joins it."""

import os
import shlex
from collections.abc import Mapping

from grapevine.options.plug_ins import PLUG_IN_OPTIONS, names_class
from grapevine.options.task_names import file_of
from grapevine.security.keyring import Keyring, is_local, keyrings_for, keyrings_of_runs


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
