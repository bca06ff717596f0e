"""Writes docs/reference/options.md from the declarations of the options: `make options`."""

from pathlib import Path

from grapevine.cli.options import PANELS, default_of, described
from grapevine.options.config import declared, flag, is_alike, why_not
from grapevine.options.interfaces import INTERFACES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "options.md"
HEADER = """\
# Options

<!-- Written by `make options` from peer/grapevine/options/. Change the descriptions there. -->

An option means the same in all interfaces that have it. The column *where* names them:

| letter | interface |
|---|---|
| U | `grapevine up` and `grapevine.fit` |
| P | `grapevine peer` |
| J | `grapevine join`, which gets the other options from the run |
| S | `grapevine simulate`. Only its own flag `--save` saves a model |
| C | `grapevine compare`, which takes lists of algorithms, closing policies and scenarios |
| R | `grapevine run [OPTIONS] SCRIPT [ARGS...]`, for [your own script](../scripts/own-script.md) |
| L | `grapevine.join`, for your own loop |
| G | `grapevine.Gossip` and the callbacks. Their default algorithm is `dpsgd` |

Set an option in one of these places. The first one wins:

1. on the command line, `--batch-size 32`, or as an argument, `batch_size=32`
2. for a task, in the environment: `GRAPEVINE_BATCH_SIZE=32`
3. in the file of `--config FILE` or `config=`: `batch_size = 32`. `grapevine init` writes such a file
4. in the `defaults` of the [task](../guides/own-task.md)

In a file, an option that may be repeated takes a list, `-m` is `module = true`, and paths are relative to the current folder. `--join`,
`--hosts`, `--hostfile` or a Slurm job with several tasks replaces the hosts in the file. For a script, an option that would have no effect
is an error, unless the file has its default value.

`--no-x` turns a switch `--x` off. Options with a star (*) must be equal on all peers, which otherwise refuse to connect.
Values have [limits](limits.md#inputs).
"""
LETTERS = dict(zip(INTERFACES, "UUPJSCRLG", strict=True))


def reference() -> str:
    """Return the text of docs/reference/options.md."""
    lines = [HEADER]
    for title, names in PANELS.items():
        lines += [
            f"## {title}\n",
            "| option | where | default | what it does |",
            "|---|---|---|---|",
            *map(_row, names),
            "",
        ]
    return "\n".join(lines)


def _row(name: str) -> str:
    where = "".join(dict.fromkeys(letter for each, letter in LETTERS.items() if why_not(name, each) is None))
    default = default_of(name) or ("off" if declared(name).annotation is bool else "")
    return f"| `{flag(name)}`{' *' if is_alike(name) else ''} | {where} | {default} | {described(name)} |"


if __name__ == "__main__":
    PAGE.write_text(reference())
