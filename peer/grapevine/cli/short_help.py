"""`grapevine run -h`: the most common options and three examples, on one 80x24 screen."""

from __future__ import annotations

from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand

from grapevine.cli.options import switch

TEXT: Final = """\
Usage: grapevine run [OPTIONS] SCRIPT [ARGS...]
Train an unmodified PyTorch script data-parallel on several processes (peers).

Common options (write them before SCRIPT):
  --local N            Start N peers on this host, or on each of --hosts
  --hosts HOST,...     Start the script on these hosts through ssh
  --install            With --hosts: install Grapevine and your packages there
  --join HOST:PORT     Join the cluster at this address, or start it there
  --secret-file FILE   Shared secret for --join; see `grapevine secret`
  --checkpoint FOLDER  Save checkpoints here; the same command resumes the run
  --torchrun           Run a DDP script that was written for torchrun
  --compress           For slow links: compress gradients with PowerSGD
  --local-steps N      For very slow links: synchronize only every N steps
  --partition own      Federated training: each peer keeps its own dataset
  --help               Show all options

Examples:
  grapevine run --local 2 train.py --epochs 3                   # one host
  grapevine run --hosts alice,bob --checkpoint ckpt train.py    # two, with ssh
  grapevine run --join alice:7000 --secret-file key train.py    # on each host"""


class RunCommand(TyperCommand):
    """The command `grapevine run`, whose `-h` is not an alias of `--help`."""

    def get_help_option_names(self, ctx: Any) -> list[str]:
        return ["--help"]


def _show(wanted: bool) -> None:
    if wanted:
        typer.echo(TEXT)
        raise typer.Exit


ShortHelp = Annotated[
    bool, switch("-h", "Show only the most common options, with examples", is_eager=True, callback=_show)
]
