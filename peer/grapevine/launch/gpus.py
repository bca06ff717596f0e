"""Gives each process of `grapevine run --local` one GPU, with the environment variable of its vendor.

The processes start before this one has imported torch. So it reads torch's build from a file, and asks torch only if nothing else shows how
many GPUs there are."""

import os
import runpy
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

#: The environment variables that select GPUs for each torch build, in order of precedence.
VARIABLES: Final = {
    "hip": ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"),
    "xpu": ("ZE_AFFINITY_MASK",),
    "cuda": ("CUDA_VISIBLE_DEVICES",),
}
#: A host with GPUs has one of these files in DEVICES: of AMD's driver, of Intel's, or of WSL 2.
DEVICES: Final = Path("/dev")
DRIVERS: Final = {"hip": ("kfd", "dxg"), "xpu": ("dri", "dxg"), "cuda": ("dxg",)}
COUNTING: Final = "import torch; print(torch.accelerator.device_count())"
COUNTING_SECONDS: Final = 60.0


class Gpus(NamedTuple):
    """The GPUs that the user has left visible, as values of an environment variable."""

    variable: str = ""
    names: tuple[str, ...] = ()

    def of(self, number: int, num_workers: int) -> Mapping[str, str]:
        """Return the environment variables for one process. A lone process keeps all GPUs, for example for model parallelism."""
        return {self.variable: self.names[number % len(self.names)]} if self.names and num_workers > 1 else {}

    def notice(self, num_workers: int) -> str:
        """Return a warning about surprising GPU behaviour with this many processes, or ""."""
        count = len(self.names)
        if num_workers > count > 0:
            gpus = "the only GPU" if count == 1 else f"{count} GPUs"
            return f"{num_workers} processes share {gpus}; if the script trains there, --local {count} is faster and needs less memory"
        if count < 2:
            return ""
        if num_workers > 1:
            return (
                f"each process sees one of the {count} GPUs, so the script has the batch size and the result of one GPU; with "
                f"plain python, Trainer and Lightning use {count} times that batch"
            )
        return (
            f"the script sees {count} GPUs, so Trainer multiplies its batch by {count} and Lightning starts its own DDP; add --local "
            f"{count}, or choose one GPU with {self.variable}"
        )


def find_gpus() -> Gpus:
    if (build := torch_build()) is None:
        return Gpus()
    for variable in VARIABLES[build]:
        if variable in os.environ:
            names = [name.strip() for name in os.environ[variable].split(",")]
            return Gpus(variable, () if names[0] in ("", "-1") else (*filter(None, names),))
    # A container may have only some of these files, but CUDA counts from 0.
    count = len([*DEVICES.glob("nvidia[0-9]*")]) if build == "cuda" else 0
    if not count and (os.name == "nt" or any((DEVICES / name).exists() for name in DRIVERS[build])):
        count = _ask_torch()
    return Gpus(VARIABLES[build][0], (*map(str, range(count)),))


def torch_build() -> str | None:
    """Return the key in VARIABLES for the installed torch, or None if it supports none of these GPUs."""
    spec = find_spec("torch")
    assert spec is not None
    version = runpy.run_path(str(Path(spec.origin or "").with_name("version.py")))
    return next((build for build in VARIABLES if version.get(build)), None)


def _ask_torch() -> int:
    """Count the GPUs in a subprocess, because counting initializes some drivers."""
    with suppress(OSError, ValueError, subprocess.SubprocessError):
        words = [sys.executable, "-P", "-W", "ignore", "-c", COUNTING]
        return int(subprocess.check_output(words, stderr=subprocess.DEVNULL, timeout=COUNTING_SECONDS))
    return 0
