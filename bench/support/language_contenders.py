"""The contenders of bench/language_model.py: their settings, the command of a real peer, and a tuning trial in virtual time."""

import json
import math
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from workloads.language.model import BATCH, PEERS, SLOWNESS, Transformer, flatten

from support.language_installs import HIVEMIND, TORCHFT, rivals_python
from support.runs import HERE, ROOT

type Settings = Mapping[str, Any]

STEP_SECONDS, ROUND_TRIP_SECONDS = 0.15, 0.08
#: How many steps it takes to send the fp32 model to both neighbours on a ring.
TRANSFER_STEPS = 500
#: The same on the faster links. GPT-2 needs this many at 1 Gbit/s (support/settings.py).
FAST_TRANSFER_STEPS = 24
#: The bandwidth of each host, in each direction.
MBIT = round(2 * flatten(Transformer(0)).nbytes * 8e-6 / (TRANSFER_STEPS * STEP_SECONDS), 2)
FAST_MBIT = round(MBIT * TRANSFER_STEPS / FAST_TRANSFER_STEPS, 2)


@dataclass(frozen=True, slots=True)
class Script:
    """A contender with a script in bench/workloads/language, and a function of the same name in stand_ins.py.

    Attributes:
        cores: About how many cores its peers keep busy.
        variants: The settings besides the learning rate among which the tuning chooses.
        mbit: The bandwidth of its hosts.
    """

    title: str
    module: str
    cores: float
    peers: int = PEERS
    variants: Sequence[Settings] = ({},)
    mbit: float = MBIT

    def python(self) -> list[str]:
        return ["env", f"PYTHONPATH={HERE}", str(rivals_python()) if self.peers > 1 else sys.executable]

    def command(self, peer: int, hosts: Sequence[str], settings: Settings, is_iid: bool) -> list[str]:
        """Return the command of a peer. Its script reads `is_iid` from the device."""
        return [*self.python(), "-m", f"workloads.language.{self.module}", json.dumps(settings), *hosts]

    def trial(self, settings: Settings, seed: int, steps: int) -> float:
        """Return the final held-out loss of peer 0, with IID data and without faults."""
        words = ["-m", "workloads.language.stand_ins", self.module, str(seed), str(steps), json.dumps(settings)]
        loss = float(subprocess.check_output([*self.python(), *words]))
        return loss if math.isfinite(loss) else math.inf


@dataclass(frozen=True, slots=True)
class Grapevine:
    """Trains the task with `--algorithm dpsgd`. It has no trials, because it gets the settings of one machine."""

    title: str
    cores: float
    peers: int = PEERS
    mbit: float = MBIT

    def command(self, peer: int, hosts: Sequence[str], settings: Settings, is_iid: bool) -> list[str]:
        path = os.pathsep.join(map(str, (ROOT / "peer", ROOT / "topology", HERE)))
        words = [
            f"peer --peer {peer} --peers {PEERS} --task workloads.language.task:Emulated --secret-file secret --save none",
            f"--algorithm dpsgd --optimizer adamw --batch-size {BATCH} --lr {settings['lr']}",
            f"--preset wan --min-peers {PEERS} --start-timeout 300 --log-level info",
            *(f"--address {host}:7000" for host in hosts),
            "" if is_iid else "--partition sorted",
        ]
        return ["env", f"PYTHONPATH={path}", sys.executable, "-m", "grapevine", *" ".join(words).split()]


type Contender = Script | Grapevine


def _streams(*variants: tuple[int, int, float, float]) -> list[Settings]:
    """Return the settings of Streaming DiLoCo for each (fragments, delay, outer rate, outer momentum).

    The delay is the number of steps that an all-reduce of one fragment takes on the emulated links. The next one begins a step later.
    """
    return [
        {"outer_lr": outer_lr, "momentum": momentum, "alpha": 0.5}
        | {"fragments": fragments, "period": fragments * (delay + 1), "delay": delay}
        for fragments, delay, outer_lr, momentum in variants
    ]


def _with_slow_peers(fragments: int, delay: int) -> list[Settings]:
    """Return the variants for slow peers with smaller batches. Half the rate gives each of their samples the weight of a fast peer's."""
    first, second = _streams((fragments, delay, 1.0, 0.6), (fragments, delay, 0.7, 0.9))
    return [{**first, "slow_rate": 1.0}, {**first, "slow_rate": 0.5}, {**second, "slow_rate": 0.5}]


_TORCHFT = f"torchft {TORCHFT}, Streaming DiLoCo"
ALONE = Script("one machine", "alone", cores=0.05, peers=1)
CONTENDERS: dict[str, Contender] = {
    "grapevine": Grapevine("Grapevine", cores=0.55),
    "grapevine-fast": Grapevine("Grapevine", cores=0.8, mbit=FAST_MBIT),
    "torchft": Script(
        _TORCHFT,
        "with_torchft",
        cores=0.35,
        variants=_streams((12, 36, 0.7, 0.9), (12, 36, 1.0, 0.6), (6, 71, 0.7, 0.9)),
    ),
    "torchft-uneven": Script(_TORCHFT, "with_torchft", cores=0.3, variants=_with_slow_peers(12, 36)),
    "torchft-uneven-fast": Script(
        _TORCHFT, "with_torchft", cores=0.45, variants=_with_slow_peers(2, 17), mbit=FAST_MBIT
    ),
    # Its int8 needs a GPU. This is a bound on what that gains.
    "torchft-4x": Script(
        "torchft, four times the bandwidth",
        "with_torchft",
        cores=0.5,
        variants=_streams((6, 20, 0.7, 0.9), (6, 20, 1.0, 0.6), (3, 38, 0.7, 0.9)),
        mbit=4 * MBIT,
    ),
    "hivemind": Script(f"hivemind {HIVEMIND}", "with_hivemind", cores=0.55, variants=({"bits": 8}, {"bits": 16})),
    "alone": ALONE,
    # One machine that computes the batches of all peers in the time of one step.
    "oracle": Script("oracle", "alone", cores=0.15, peers=1, variants=({"batch_size": PEERS * BATCH},)),
    "oracle-uneven": Script(
        "oracle", "alone", cores=0.1, peers=1, variants=({"batch_size": BATCH + (PEERS - 1) * BATCH // SLOWNESS},)
    ),
}
