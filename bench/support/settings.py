"""The settings in which users train, and their scaled-down forms for the simulator.

No GPU was run. The steps are assumed for a good consumer GPU, such as an RTX 4090 in bfloat16, and so are the speeds in `Gpu`.
"""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import NamedTuple
from unittest.mock import patch

from grapevine.gossip.exchange import slices
from support.runs import HERE

#: bench/mixing_costs.py writes the nanoseconds per element of the mixing to this file.
COSTS = HERE / "results" / "mixing_costs.json"
#: No threshold is scaled below this many bytes. The header of a tiny model's slice would dominate it.
FEWEST_BYTES = 256


class Gpu(NamedTuple):
    """The assumed speeds of a GPU, in bytes per second and in seconds.

    Attributes:
        memory: Of its memory. Every operand counts, as if the GPU had no cache.
        bus: Of a copy from or to pageable host memory.
        launch: The host's time for a kernel.
        synchronization: The wait for a small kernel on a GPU that computes a pass.
    """

    memory: float = 900e9
    bus: float = 10e9
    launch: float = 5e-6
    synchronization: float = 50e-6


@dataclass(frozen=True, slots=True)
class Setting:
    """A model on a GPU, and the link of each peer.

    Attributes:
        parameters: The number of trained ones.
        stand_in: The key of the tiny model in bench/time_to_loss.py.
    """

    model: str
    parameters: int
    step_seconds: float
    mbit: float
    stand_in: str
    round_trip: float = 0.04

    @property
    def title(self) -> str:
        return f"{self.model}, " + (f"{self.mbit / 1000:g} Gbit/s" if self.mbit >= 1000 else f"{self.mbit:.0f} Mbit/s")

    @property
    def transfer(self) -> float:
        """The number of steps in which an uplink carries two fp32 models."""
        return 64e-6 * self.parameters / self.mbit / self.step_seconds

    def with_transfer(self, steps: float, stand_in: str) -> Setting:
        return replace(self, mbit=self.mbit * self.transfer / steps, stand_in=stand_in)

    def scenario(self, parameters: int, *, is_iid: bool = True) -> str:
        """Return the scenario in which a model with this many parameters needs as long to be sent and mixed as the real one."""
        scale, costs = (
            parameters / self.parameters,
            json.loads(COSTS.read_text())["GPU, IID" if is_iid else "GPU, non-IID"],
        )
        lines = ["[network]", f"latency = {self.round_trip / 2}", f'bandwidth = "{scale * self.mbit:.9f}Mbit/s"']
        lines += ["[mixing]", "on_accelerator = true", *(f"{name} = {each / scale}" for name, each in costs.items())]
        return "\n".join(lines) + "\n"

    @contextmanager
    def scaled_thresholds(self, parameters: int) -> Iterator[None]:
        """Scale the sizes in bytes that choose the slices to a model with this many parameters, inside a `with` block."""
        with ExitStack() as stack:
            for name in ("FIRST_BYTES", "MIN_BYTES"):
                size = getattr(slices, name) * parameters // self.parameters
                stack.enter_context(patch.object(slices, name, max(size, FEWEST_BYTES)))
            yield


#: GPT-2 has batches of 32 x 1,024 tokens, ResNet-50 of 64 images, and LoRA of 16 x 512 tokens.
GPT2_HOME = Setting("GPT-2", 124_000_000, 0.33, 20, "transformer")
GPT2_FAST = Setting("GPT-2", 124_000_000, 0.33, 1000, "transformer", round_trip=0.001)
RESNET_HOME = Setting("ResNet-50", 25_600_000, 0.064, 20, "CNN")
LORA_HOME = Setting("LoRA on 7B", 40_000_000, 4.1, 20, "transformer")
