"""The limits of users' inputs, which docs/reference/limits.md states. This module imports only the standard library."""

import re
from collections.abc import Mapping
from itertools import accumulate
from typing import Final

from grapevine.system.exit_codes import ConfigError

MAX_PEERS: Final = 10_000
MAX_LOCAL_PEERS: Final = 1000
#: With their suffixes, names still fit into the 255 bytes of a file name, and paths into 4096.
MAX_NAME_BYTES, MAX_PATH_BYTES = 200, 3800
#: The options of a run fit into one argument of a command, which Linux limits to 128 KiB.
MAX_OPTION_CHARACTERS: Final = 100_000
MAX_DEPTH: Final = 20
MAX_TOML_CHARACTERS: Final = 1_000_000
#: The runs of `grapevine compare`, and the rounds that `grapevine plan` shows.
MAX_RUNS, MAX_PLAN_ROUNDS = 10_000, 10_000
#: These options are lists, which a user may write as one text.
_LISTS: Final = ("addresses", "straggler", "hosts", "env", "task_options", "algorithm_options", "topology_options")


def is_too_deep(text: str) -> bool:
    """Return whether the brackets of a text are nested deeper than MAX_DEPTH."""
    return any(
        depth > MAX_DEPTH for depth in accumulate(1 if each in "[{" else -1 for each in re.findall(r"[][{}]", text))
    )


def check_sizes(options: Mapping[str, object]) -> None:
    """Raise ConfigError if an unvalidated option is too long or too deeply nested. The message never repeats the value."""
    room = MAX_OPTION_CHARACTERS
    for name, value in options.items():
        try:
            text = str(value)
        except RecursionError, ValueError:  # Python refuses to print a number with thousands of digits
            raise ConfigError(f"{name:.50}: the value is too large or too deeply nested") from None
        if (room := room - len(name) - len(ascii(text))) < 0:
            raise ConfigError(f"{name:.50}: all options together may have at most {MAX_OPTION_CHARACTERS:,} characters")
        if is_too_deep(text):
            raise ConfigError(f"{name:.50}: a value may be nested at most {MAX_DEPTH} levels deep")
        if re.search(rf"\d{{{MAX_NAME_BYTES + 1}}}", text):
            raise ConfigError(f"{name:.50}: a number may have at most {MAX_NAME_BYTES} digits")
        if name in _LISTS:
            continue
        for item in value if isinstance(value, list | tuple) else [value]:
            data = str(item).encode(errors="replace")
            if max(map(len, [data] if name == "run" else data.split(b"/"))) > MAX_NAME_BYTES:
                raise ConfigError(f"{name:.50}: a name may have at most {MAX_NAME_BYTES} bytes; use a shorter one")
            if len(data) > MAX_PATH_BYTES:
                raise ConfigError(f"{name:.50}: a path may have at most {MAX_PATH_BYTES:,} bytes; use a shorter one")
