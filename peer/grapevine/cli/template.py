"""`grapevine init`: write a config file with all options and their descriptions."""

import itertools
import json
import textwrap
from pathlib import Path

from grapevine.cli.options import PANELS, described
from grapevine.options.config import CHOICE_OPTIONS, OPTIONS, declared, is_alike
from grapevine.options.methods import METHODS
from grapevine.options.plug_ins import OPTION_TABLES
from grapevine.system.exit_codes import ConfigError

#: Options for which a task, a script or an algorithm may have other defaults. The template does not set them.
VARIABLE_DEFAULTS = {
    *("batch_size", "chunks", "lr", "optimizer", "listen", "weighting", "preset", "start_timeout", "device"),
    "seed",  # with private data, even `seed = 0` makes the random numbers predictable
    *OPTION_TABLES,  # TOML does not allow a table of the same name as an earlier key
    *itertools.chain(*(kind.shared_defaults({"backup_workers": 1}) for kind in METHODS.values())),
}
COLUMNS = 80

FILE_HEADER = """\
# Configuration of grapevine, for --config FILE of `grapevine up`, `peer` and
# `run`. To set an option that begins with #, remove the #. These options have
# no default, or a default that depends on the task, script or algorithm, or
# exist only with some algorithms, topologies and so on. The command line has
# precedence over this file, as do GRAPEVINE_* variables for a task.
# Options marked [cluster-wide] must be equal on all peers.
"""


def template() -> str:
    lines = [FILE_HEADER]
    for title, members in PANELS.items():
        names = [name for name in members if name in OPTIONS]  # the commands for tasks would refuse the others
        if not names:
            continue
        lines.append(f"# --- {title.lower()} ---\n")
        for name in names:
            default = declared(name).default
            text = described(name) + (" [cluster-wide]" if is_alike(name) else "")
            lines += textwrap.wrap(text, COLUMNS, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)
            off = "# " if default is None or name in VARIABLE_DEFAULTS or name in CHOICE_OPTIONS else ""
            lines.append(f"{off}{name} = {'...' if default is None else _toml(default)}\n")
    return "\n".join(lines)


def write_template(path: Path, *, force: bool) -> None:
    """Write the config file. Raise ConfigError if it can't be written, or if it exists and `force` is false."""
    try:
        with path.open("w" if force else "x") as file:
            file.write(template())
    except FileExistsError:
        raise ConfigError(f"{path} exists already; --force overwrites it") from None
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None


def _toml(value: object) -> str:
    if isinstance(value, tuple):
        return "[" + ", ".join(map(json.dumps, value)) + "]"
    if isinstance(value, bool | str):
        return json.dumps(value)
    return str(value)
