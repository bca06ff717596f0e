"""Writes docs/reference/options.md from the declarations of the options: `make options`."""

from __future__ import annotations

from pathlib import Path

from grapevine.cli.options import PANELS, default_of, described
from grapevine.options.config import declared, flag, is_alike

PAGE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "options.md"
HEADER = """\
# Options

<!-- Written by `make options` from peer/grapevine/options/config.py and peer/grapevine/options/methods.py. Change the descriptions there.
-->

Set an option in one of these places. The first one wins:

1. on the command line: `--batch-size 32`
2. in the environment: `GRAPEVINE_BATCH_SIZE=32`
3. in the file of `--config FILE`: `batch_size = 32`. `grapevine init` writes such a file with all options
4. in the `defaults` of the [task](../guides/own-task.md)

Options with a star (*) must be equal on all peers. Peers that differ in one refuse each other.
`grapevine COMMAND --help-all` shows the options of a command.
"""


def reference() -> str:
    """Return the text of docs/reference/options.md."""
    lines = [HEADER]
    for title, names in PANELS.items():
        lines += [f"## {title}\n", "| option | default | what it does |", "|---|---|---|"]
        lines += [_row(name) for name in names]
        lines.append("")
    return "\n".join(lines)


def _row(name: str) -> str:
    spelled = f"`{flag(name)}`"
    if declared(name).annotation is bool:
        spelled += f", `--no-{flag(name).removeprefix('--')}`"
    default = default_of(name) or ("off" if declared(name).annotation is bool else "")
    return f"| {spelled}{' *' if is_alike(name) else ''} | {default} | {described(name)} |"


if __name__ == "__main__":
    PAGE.write_text(reference())
