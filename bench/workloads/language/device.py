"""The emulated accelerator of a peer in bench/language_model.py. It also keeps the run's clock and saves snapshots of the model.

The variable DEVICE has the arguments of `Device` as JSON. All peers of a run share a folder with these files:

    ready-PEER          the peer has finished its imports
    go                  all peers may start
    began               its modification time is that of the run's first optimizer step
    snapshot-PEER-N.pt  the first model that the peer trained on after N intervals: (seconds, samples so far, parameters)
"""

import json
import os
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn
from workloads.language.model import BATCH, Transformer, adamw, schedule, windows

#: The number of intervals between the snapshots of a run.
INTERVALS = 30


@dataclass(slots=True)
class Device:
    """Makes a forward and backward pass last `step_seconds` per batch, including its real computation.

    Attributes:
        seconds: The duration of the run.
        is_iid: Whether the peer's shard is random.
    """

    folder: str
    peer: int
    seed: int
    step_seconds: float
    seconds: float
    is_iid: bool = True
    _began: float = 0.0
    _samples: int = 0
    _next_snapshot: int = 0

    def wait_for_others(self) -> None:
        """Wait until all peers on this computer have started, so that no import competes with a timed step."""
        windows()
        adamw([torch.zeros(1)], 0.0)  # the first optimizer imports torch._dynamo
        Path(self.folder, f"ready-{self.peer}").touch()
        while not Path(self.folder, "go").exists():
            time.sleep(0.02)

    def learning_rate_factor(self) -> float:
        """Return the factor for the present time. The first call of any peer starts the clock."""
        if not self._began:
            with suppress(FileExistsError):
                Path(self.folder, "began").touch(exist_ok=False)
            self._began = Path(self.folder, "began").stat().st_mtime
        return schedule((time.time() - self._began) / self.seconds)

    def compute(self, model: nn.Module, embedded: Tensor) -> None:
        """Begin a pass. Its backward pass sleeps for the remaining time when it reaches `embedded`."""
        now = time.time()
        end = now + self.step_seconds * len(embedded) / BATCH
        embedded.register_hook(lambda _: time.sleep(max(end - time.time(), 0.0)))  # type: ignore[no-untyped-call]
        if self._began:
            self._save_snapshot(model, now - self._began)
            self._samples += len(embedded)

    def _save_snapshot(self, model: nn.Module, seconds: float) -> None:
        number = min(int(seconds / self.seconds * INTERVALS), INTERVALS)
        if number >= self._next_snapshot:
            self._next_snapshot = number + 1
            path = Path(self.folder, f"snapshot-{self.peer}-{number}.partial")
            torch.save((seconds, self._samples, nn.utils.parameters_to_vector(model.parameters()).detach()), path)
            path.rename(path.with_suffix(".pt"))


@cache
def device() -> Device:
    """Return the device of this process."""
    return Device(**json.loads(os.environ["DEVICE"]))


def model_on_device() -> Transformer:
    torch.set_flush_denormal(True)
    return Transformer(device().seed, lambda model, embedded: device().compute(model, embedded))
