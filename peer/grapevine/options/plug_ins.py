"""Recognize plug-ins (`module:Class`) in options, and refuse those that the local user did not name.

Validating a config never imports a plug-in, so the options of a remote peer or a checkpoint are safe to parse. Only grapevine/assembly
imports plug-ins, when it builds the parts of a local run.
"""

import json
import os
import shlex
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from grapevine.options.task_names import is_own_task
from grapevine.system.exit_codes import ConfigError, Fatal

PLUG_IN_OPTIONS: Final = ("algorithm", "topology")
#: These options hold the own options of a plug-in or a task, as texts NAME=VALUE. Their types are known only after the import.
OPTION_TABLES: Final = ("algorithm_options", "topology_options", "task_options")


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
    return {"topology": is_plug_in, "task": is_own_task}.get(option, is_class_spec)(value)


def option_texts(given: object) -> dict[str, str]:
    """Return the text of each option in a table, a list of NAME=VALUE, or one text with semicolons. Raise ValueError.

    A value keeps its white space, except in the form `NAME = VALUE`.
    """
    if isinstance(given, str):
        given = [word for word in given.split(";") if word.strip()]
    elif isinstance(given, Mapping):
        given = [f"{name}={_text_of(value)}" for name, value in given.items()]
    texts = {}
    for word in given if isinstance(given, list | tuple) else [given]:
        written, equals, text = str(word).partition("=")
        name = written.strip().replace("-", "_")
        if not (equals and name.isidentifier()):
            raise ValueError("write each option as NAME=VALUE")
        texts[name] = text.strip() if written[-1].isspace() else text
    return texts


def _text_of(value: object) -> str:
    """Return the text for a value of a table. A string that is itself in double quotes is quoted again, so that it keeps them."""
    if not isinstance(value, str):
        return json.dumps(value, default=str)
    with suppress(ValueError):
        if value.lstrip().startswith('"') and isinstance(json.loads(value), str):
            return json.dumps(value)
    return value


def overridden(*sources: Mapping[str, object]) -> dict[str, object]:
    """Merge sources of options, of which later ones take precedence. A plug-in's options are overridden one by one."""
    merged = {name: value for source in sources for name, value in source.items()}
    for name in OPTION_TABLES:
        if len(tables := [source[name] for source in sources if name in source]) > 1:
            texts: dict[str, str] = {}
            for table in tables:
                try:
                    texts |= option_texts(table)
                    merged[name] = [f"{key}={text}" for key, text in texts.items()]
                except ValueError:
                    merged[name] = table  # the validation reports it
                    break
    return merged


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
