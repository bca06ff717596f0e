"""The descriptions of the options of a run, as `grapevine run --help` shows them."""

from __future__ import annotations

from typing import Final

from grapevine.cli.options import Help, default_of, described
from grapevine.options.config import joined
from grapevine.options.methods import METHODS
from grapevine.options.request import CHECKPOINT_SECONDS, SHARED_BATCH, SLOTS
from grapevine.options.scripts import (
    OF_GOSSIP,
    OPEN_SIZE,
    PATIENT_SECONDS,
    REFUSED,
    SCRIPT_OPTIONS,
    START_SECONDS,
)

MACHINES, SHARING, GOSSIP = "Machines", "Work and results", "Gossip"
_GOSSIP_ALGORITHMS: Final = [name for name in METHODS if name not in (SHARED_BATCH, *REFUSED)]
_PANELS: Final = {
    **dict.fromkeys((*OF_GOSSIP, "algorithm", "partition"), GOSSIP),
    **dict.fromkeys(("run", "compress", "compress_ratio", "whole_batches", "checkpoint", "checkpoint_every"), SHARING),
}
#: The options that have another meaning or default than for a task.
_TEXTS: Final = {
    "algorithm": f"{SHARED_BATCH} gives the result of one machine. With gossip, each machine makes its own steps, and mixes its model "
    f"with others: {', '.join(_GOSSIP_ALGORITHMS)} (default: {SHARED_BATCH}; ring-all-reduce with --partition own; dpsgd with "
    "--topology, or with options of rounds such as --closing)",
    "peers": "With --join, the number of processes on all machines (default: all that --local, --hosts or Slurm start; else "
    f"--min-peers, or up to {SLOTS} for {joined(OPEN_SIZE)})",
    "run": "Name of the run, on its page and in its metrics. A machine with this option joins no other run (default: the name of the "
    "script and a number)",
    "seed": "Seed of random graphs, of the choice of neighbours, and of an unseeded script, but never of the noise of a site (default: 0)",
    "topology": f"{described('topology')} (default: complete for noloco, star for sync-sgd, else ring)",
    "closing": "When a round ends. first: when the first peer has made its steps; barrier: when all peers have; quorum: when a share of "
    "the neighbours has; deadline: after a time limit; none: each peer has its own rounds (default: none for relay and ad-psgd, "
    "barrier for ring-all-reduce and local steps with --partition own, else first)",
    "in_flight": "What happens to a step that is not finished when the round ends. carry: it counts in the next round; drain: the peer "
    "waits for it (default: carry)",
    "weighting": f"{described('weighting')} (default: samples; peers with relay)",
    "partition": "iid: all machines have the same data, and divide its batches. own: each machine trains on its own data set, which "
    "stays there (default: iid)",
    "local_steps": "For slow links: each machine makes so many steps between two exchanges. Without other options of gossip, it selects "
    f"diloco with --outer-lr 1, --outer-momentum 0.5 and --closing deadline (default: {default_of('local_steps')})",
    "whole_batches": "Each machine computes whole batches of its own: the steps get better, not shorter. Selects --split loader",
    "checkpoint": "Save the training regularly in this folder. After all machines have stopped, the same command continues it",
    "checkpoint_every": f"Seconds between two checkpoints (default: {CHECKPOINT_SECONDS:g}, and more if saving takes long)",
    "listen": "The HOST:PORT at which the connections to --announce arrive; without that option, those to the first address of --join",
    "log_level": "Level of the daemon's log: debug, info, warning, error. info shows each new plan and leader (default: error)",
    "log_format": "Format of the daemon's log: text or json (default: text)",
    "tracing": "Export each new plan and leader, or the rounds of gossip, as OpenTelemetry spans. Needs grapevine-train[tracing]",
    "secret_file": "File with the secret of the cluster",
    "metrics_port": "Port of the web page and of /metrics. With --local, the first process has this port, and the others have the next "
    "ones. 0: any free port, -1: none (default: 0)",
    "preset": "Time-outs for links: local, lan, or wan for machines far apart (default: local on one machine, else lan)",
    "min_peers": "Training begins when so many peers are connected (default: the number of --local or --peers, or else 1)",
    "start_timeout": f"{described('start_timeout')} (default: {START_SECONDS:g}; {PATIENT_SECONDS:g} with --min-peers)",
}


def _help(name: str) -> Help:
    default = default_of(name)
    text = _TEXTS.get(name) or described(name, REFUSED) + (f" (default: {default})" if default else "")
    return Help(text, _PANELS.get(name, MACHINES))


HELP: Final = {name: _help(name) for name in sorted(SCRIPT_OPTIONS, key=lambda name: name != "algorithm")}
