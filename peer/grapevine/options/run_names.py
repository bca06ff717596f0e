"""Names the runs of scripts.

Peers compare the id of a run, which ends with its seed. By default, the id is also the name: train-5f0c2a91. With `--run first`, the id is
first#5f0c2a91, so two runs with this name never mix. Users see only the name."""

import os
import re


def run_id(name: str | None, script: str, seed: int) -> str:
    """Return the id of a new run.

    Args:
        name: The value of `--run`.
        script: The path, module or command that names the run by default.
    """
    if name is not None:
        return f"{name}#{seed:08x}"
    stem = re.sub(r"[^\w.-]+", "_", os.path.basename(script).removesuffix(".py"))[:40]
    return f"{stem if stem and not stem.startswith('-') else 'script'}-{seed:08x}"


def name_of(run: str) -> str:
    """Return the name in the id of a run."""
    return re.sub(r"#[0-9a-f]{8}(?=(-phase-\d+)?$)", "", run)


def has_name(run: str, name: str) -> bool:
    """Return whether this id belongs to any phase of a run with this name."""
    return re.fullmatch(rf"{re.escape(name)}(-phase-\d+)?", name_of(run)) is not None


def seed_of(run: str) -> int:
    return int(re.split("[-#]", run)[-1], 16)
