"""Names the training phases of a script that uses gossip.

A phase has a fixed set of trained parameters. It is a separate run, with its own name and checkpoints.
"""

import re
from pathlib import Path
from typing import Final

_ENDING: Final = re.compile(r"-?phase-(\d{1,7})$")  # eight digits would be a seed that follows a script's name


def phase_of(name: str) -> int:
    """Return the phase number in the name of a run or folder. Phases count from 1."""
    return int(found[1]) if (found := _ENDING.search(name)) else 1


def first_run(run: str) -> str:
    return _ENDING.sub("", run)


def next_run(run: str) -> str:
    return f"{first_run(run)}-phase-{phase_of(run) + 1}"


def folder_of(checkpoints: Path, phase: int) -> Path:
    """Return the checkpoint folder of a phase.

    Args:
        checkpoints: The folder of `--checkpoint`.
    """
    return checkpoints if phase == 1 else checkpoints / f"phase-{phase}"


def last_phase(checkpoints: Path) -> int:
    """Return the last phase with a checkpoint in this folder."""
    return max((phase_of(each.parts[-3]) for each in checkpoints.glob("phase-*/peer-*/*.safetensors")), default=1)
