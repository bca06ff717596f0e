"""The most common options with examples: `grapevine run -h` on one 80x24 screen, and `grapevine peer --help` on two."""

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

PEER_TEXT: Final = """\
Usage: grapevine peer [OPTIONS]
Run one peer that trains a task. With one --address and no ids, it opens a run:
it trains at once with D-PSGD, and prints the line with which others join.

Training:
  --task FILE|MODULE:CLASS  What to train (default: the built-in digits)
  --batch-size N            Samples per step; with gossip, on each peer
  --lr RATE                 Learning rate
  --optimizer NAME          sgd, momentum, adam or adamw
  --algorithm NAME          dpsgd, matcha, ring-all-reduce, shared-batch, ...
  --device NAME             cpu, cuda, mps or xpu (default: a GPU, if any)

End and results:
  --max-epochs N            Stop after N passes over the data, by all peers
  --max-seconds N           Stop after N seconds of training
  --target-loss LOSS        Stop when the mean model has reached this loss
  --save FILE               File for the final model
  --checkpoint FOLDER       Save checkpoints here; the same command resumes

Network:
  --address HOST:PORT       Where the others reach this host. For a cluster of
                            a fixed size, repeat it in the order of the ids
  --listen HOST:PORT        Where to listen, if a router maps another port
  --peers N, --peer ID      The size of a fixed cluster, and this peer's id
  --secret-file FILE        Your own secret; see `grapevine secret`
  --metrics-port PORT       Port of the web page and of /metrics

Other:
  --config, -c FILE         Read options from a file; see `grapevine init`
  --help-all                Show all options

Examples:
  grapevine peer --task job.py --address 203.0.113.5:7000 --max-epochs 5
  grapevine join 203.0.113.5:7000/SECRET --task job.py    # on other hosts
  grapevine evict 203.0.113.5:7000/SECRET --all           # end the run now
  grapevine peer --config cluster.toml --peer 1           # a fixed cluster"""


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
