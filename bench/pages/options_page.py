"""Writes docs/reference/options.md from the declarations of the options: `make options`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from typer.main import get_command

from grapevine.cli.app import app
from grapevine.cli.options import DEFAULT, PANELS, default_of, described
from grapevine.cli.script_help import GOSSIP, HOSTS, SHARING
from grapevine.options.config import declared, flag, is_alike

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "options.md"
HEADER = """\
# Options

<!-- Written by `make options` from peer/grapevine/cli/ and peer/grapevine/options/. Change the descriptions there. -->

## Options for a script

`grapevine run [OPTIONS] SCRIPT [ARGS...]` runs [your own script](../scripts/own-script.md). Write its options before the script's name.
`grapevine run -h` shows only the most common ones.

`grapevine.join(..., local_steps=4, config="run.toml")` has the same options by their Python names, except those that start processes. The
file of `--config` may contain every option: `local_steps = 4`, `hosts = ["alice", "bob"]`, `full_precision = true`, or `module = true` for
`-m`. An option that may be repeated takes a list. Paths are relative to the current folder.

The command line has precedence over the file. So `--join`, `--hosts`, `--hostfile` or a Slurm job with several tasks replaces the
hosts in the file.
A script gets no options from GRAPEVINE_* variables.
An option that would have no effect is an error, unless the file has its default value.
"""
TASKS = """\
## Options for a task

These options apply to `grapevine up`, `peer`, `join`, `simulate` and `compare`. Set an option in one of these places. The first one wins:

1. on the command line: `--batch-size 32`
2. in the environment: `GRAPEVINE_BATCH_SIZE=32`
3. in the file of `--config FILE`: `batch_size = 32`. `grapevine init` writes such a file with all options
4. in the `defaults` of the [task](../guides/own-task.md)

Options with a star (*) must be equal on all peers. Peers with different values refuse to connect.
`grapevine COMMAND --help` shows the options of a command.
"""
COLUMNS = ("| option | default | what it does |", "|---|---|---|")


def reference() -> str:
    """Return the text of docs/reference/options.md."""
    run = get_command(app).commands["run"]  # type: ignore[attr-defined]
    options = [
        each for each in run.params if each.param_type_name == "option" and not each.hidden and not each.is_eager
    ]
    lines = [HEADER]
    for panel in (None, HOSTS, SHARING, GOSSIP):
        lines += [f"### {panel}\n"] * bool(panel)
        lines += [*COLUMNS, *(_script_row(each) for each in options if each.rich_help_panel == panel), ""]
    lines.append(TASKS)
    for title, names in PANELS.items():
        lines += [f"### {title}\n", *COLUMNS]
        lines += [_row(name) for name in names]
        lines.append("")
    return "\n".join(lines)


def _script_row(option: Any) -> str:
    """Return the row of an option of `grapevine run`, from its declaration."""
    if stated := DEFAULT.search(option.help):
        default = stated[1]
    elif option.is_flag:
        default = "on" if option.default else "off"
    else:
        default = "" if option.default is None else str(option.default)
    spelled = ", ".join(f"`{name}`" for name in (*option.opts, *option.secondary_opts))
    return f"| {spelled} | {default} | {DEFAULT.sub('', option.help)} |"


def _row(name: str) -> str:
    spelled = f"`{flag(name)}`"
    if declared(name).annotation in (bool, bool | None):
        spelled += f", `--no-{flag(name).removeprefix('--')}`"
    default = default_of(name) or ("off" if declared(name).annotation is bool else "")
    return f"| {spelled}{' *' if is_alike(name) else ''} | {default} | {described(name)} |"


if __name__ == "__main__":
    PAGE.write_text(reference())
