"""The contenders of bench/language_model.py: their settings, the command of a real peer, and a tuning trial in virtual time."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from workloads.language.model import BATCH, PEERS, Transformer, flatten

from support.language_installs import HIVEMIND, TORCHFT, rivals_python
from support.runs import HERE, ROOT

Settings: TypeAlias = Mapping[str, Any]

STEP_SECONDS = 0.15
#: How many steps it takes to send the fp32 model to both neighbours on a ring.
TRANSFER_STEPS = 50
#: The bandwidth of each host, in each direction.
MBIT = round(2 * flatten(Transformer(0)).nbytes * 8e-6 / (TRANSFER_STEPS * STEP_SECONDS), 2)


@dataclass(frozen=True, slots=True)
class Script:
    """A contender with a script in bench/workloads/language, and a function of the same name in stand_ins.py.

    Attributes:
        variants: The settings besides the learning rate among which the tuning chooses.
    """

    title: str
    module: str
    peers: int = PEERS
    variants: Sequence[Settings] = ({},)

    def python(self) -> list[str]:
        return ["env", f"PYTHONPATH={HERE}", str(rivals_python()) if self.peers > 1 else sys.executable]

    def command(self, peer: int, hosts: Sequence[str], settings: Settings) -> list[str]:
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
    peers: int = PEERS
    variants: Sequence[Settings] = ({},)

    def _command(self, words: str, settings: Settings, *variables: str) -> list[str]:
        path = os.pathsep.join(map(str, (ROOT / "peer", ROOT / "topology", HERE)))
        words += f" --peers {PEERS} --algorithm dpsgd --optimizer adamw --batch-size {BATCH} --lr {settings['lr']}"
        return ["env", f"PYTHONPATH={path}", *variables, sys.executable, "-m", "grapevine", *words.split()]

    def command(self, peer: int, hosts: Sequence[str], settings: Settings) -> list[str]:
        words = [
            f"peer --peer {peer} --task workloads.language.task:Emulated --secret-file secret --save none",
            f"--preset lan --min-peers {PEERS} --start-timeout 300 --log-level info",
            *(f"--address {host}:7000" for host in hosts),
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
            Path(folder, "links.toml").write_text(f'[network]\nlatency = "1ms"\nbandwidth = "{MBIT}Mbit/s"\n')
            command = self._command(" ".join(words), settings, f"SEED={seed}")
            subprocess.run(command, cwd=folder, stdout=subprocess.DEVNULL, check=True)
            loss = json.loads(Path(folder, "report.json").read_text())["peers"][0]["train_loss"]
        return math.inf if loss is None else round(loss, 4)


Contender: TypeAlias = Script | Grapevine

#: An all-reduce of one fragment takes about `delay` steps, and the next one begins a step later.
_STREAM = {"fragments": 6, "period": 48, "delay": 7}
CONTENDERS: dict[str, Contender] = {
    "grapevine": Grapevine("Grapevine"),
    "torchft": Script(
        f"torchft {TORCHFT}, Streaming DiLoCo",
        "with_torchft",
        variants=[
            {"outer_lr": outer_lr, "momentum": momentum, "alpha": alpha, **_STREAM}
            for outer_lr, momentum, alpha in ((0.7, 0.9, 0.5), (1.0, 0.6, 0.5), (1.0, 0.6, 0.0))
        ],
    ),
    "hivemind": Script(f"hivemind {HIVEMIND}", "with_hivemind", variants=({"bits": 8}, {"bits": 16})),
    "alone": Script("one machine", "alone", peers=1),
}
