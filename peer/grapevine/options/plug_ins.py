"""Recognize plug-ins (`module:Class`) in options, and refuse those that the local user did not name.

Validating a config never imports a plug-in, so the options of a remote peer or a checkpoint are safe to parse. Only grapevine/assembly
imports plug-ins, when it builds the parts of a local run.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from typing import Final

from grapevine.system.exit_codes import ConfigError, Fatal

PLUG_IN_OPTIONS: Final = ("algorithm", "topology")


class PlugInFailed(Fatal):
    """A plug-in raised an exception during training. A script must stop too: alone, it would not train with the chosen algorithm."""


def is_plug_in(value: object) -> bool:
    """Return whether --topology names a class. An existing file takes precedence, because a topology file may be called `ring:v2`."""
    return is_class_spec(value) and not os.path.isfile(str(value))


def is_class_spec(value: object) -> bool:
    """Return whether a value has the form `module:Class`."""
    if not isinstance(value, str) or ":" not in value or value.endswith(".json"):
        return False
    return "/" not in value or ".py:" in value  # the loader explains that it needs a module, not a path


def names_class(option: str, value: object) -> bool:
    """Return whether the value of "task", "algorithm" or "topology" names a class. Only a topology can be a file instead."""
    return is_plug_in(value) if option == "topology" else is_class_spec(value)


def check_named_locally(remote: Mapping[str, object], local: Mapping[str, object]) -> None:
    """Check that the local user named exactly the plug-ins of a run. Call this before adopting any options from a peer.

    Args:
        remote: The options of the run, as a peer sent them.
        local: The options that the local user set.

    Raises:
        ConfigError: If the plug-ins differ.
    """
    missing = []
    for name in PLUG_IN_OPTIONS:
        theirs, ours = remote.get(name), local.get(name)
        if theirs == ours:
            continue
        if names_class(name, theirs):
            missing += [f"--{name}", str(theirs)]
        elif names_class(name, ours):
            raise ConfigError(
                f"--{name}: the run uses {theirs or 'the default'}, not {ours}; use the same {name} on all hosts"
            )
    if missing:
        raise ConfigError(f"the run uses plug-in code; to allow it on this host, add {shlex.join(missing)}")
