"""The contenders of bench/language_model.py: their settings, the command of a real peer, and a tuning trial in virtual time."""

import json
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workloads.language.model import BATCH, PEERS, Transformer, flatten

from support.language_installs import HIVEMIND, TORCHFT, rivals_python
from support.runs import HERE, ROOT

type Settings = Mapping[str, Any]

STEP_SECONDS, ROUND_TRIP_SECONDS = 0.15, 0.08
#: How many steps it takes to send the fp32 model to both neighbours on a ring.
TRANSFER_STEPS = 500
#: The bandwidth of each host, in each direction.
MBIT = round(2 * flatten(Transformer(0)).nbytes * 8e-6 / (TRANSFER_STEPS * STEP_SECONDS), 2)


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
        """Return the final held-out loss of peer 0 without faults."""
        words = ["-m", "workloads.language.stand_ins", self.module, str(seed), str(steps), json.dumps(settings)]
        loss = float(subprocess.check_output([*self.python(), *words]))
        return loss if math.isfinite(loss) else math.inf


@dataclass(frozen=True, slots=True)
class Grapevine:
    """Trains the task with `--algorithm dpsgd`. Its trials run in the simulator."""

    title: str
    cores: float
    peers: int = PEERS
    variants: Sequence[Settings] = ({},)
    mbit: float = MBIT

    def _command(self, words: str, settings: Settings, *variables: str) -> list[str]:
        path = os.pathsep.join(map(str, (ROOT / "peer", ROOT / "topology", HERE)))
        words += f" --peers {PEERS} --algorithm dpsgd --optimizer adamw --batch-size {BATCH} --lr {settings['lr']}"
        return ["env", f"PYTHONPATH={path}", *variables, sys.executable, "-m", "grapevine", *words.split()]

    def command(self, peer: int, hosts: Sequence[str], settings: Settings, is_iid: bool) -> list[str]:
        words = [
            f"peer --peer {peer} --task workloads.language.task:Emulated --secret-file secret --save none",
            f"--preset wan --min-peers {PEERS} --start-timeout 300 --log-level info",
            *(f"--address {host}:7000" for host in hosts),
            "" if is_iid else "--partition sorted",
        ]
        return self._command(" ".join(words), settings)

    def trial(self, settings: Settings, seed: int, steps: int) -> float:
        """Return the final loss of peer 0 without faults. The simulator evaluates it on random windows of the training set."""
        words = [
            f"simulate --task workloads.language.task:Simulated --seed {seed} --max-samples {PEERS * steps * BATCH}",
            f"--chunks 1 --chunk-seconds {STEP_SECONDS} --scenario links.toml",
            "--eval-every 1e6 --eval-samples 1024 --report report.json",
        ]
        with tempfile.TemporaryDirectory() as folder:
            links = f'[network]\nlatency = {ROUND_TRIP_SECONDS / 2}\nbandwidth = "{self.mbit}Mbit/s"\n'
            Path(folder, "links.toml").write_text(links)
            command = self._command(" ".join(words), settings, f"SEED={seed}")
            subprocess.run(command, cwd=folder, stdout=subprocess.DEVNULL, check=True)
            loss = json.loads(Path(folder, "report.json").read_text())["peers"][0]["train_loss"]
        return math.inf if loss is None else round(loss, 4)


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


CONTENDERS: dict[str, Contender] = {
    "grapevine": Grapevine("Grapevine", cores=0.55),
    "torchft": Script(
        f"torchft {TORCHFT}, Streaming DiLoCo",
        "with_torchft",
        cores=0.35,
        variants=_streams((12, 36, 0.7, 0.9), (12, 36, 1.0, 0.6), (6, 71, 0.7, 0.9)),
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
    "alone": Script("one machine", "alone", cores=0.05, peers=1),
    # One machine that computes the batches of all peers in the time of one step.
    "oracle": Script("oracle", "alone", cores=0.15, peers=1, variants=({"batch_size": PEERS * BATCH},)),
}
