"""The options of `grapevine run` and `grapevine.join`. The daemon and the scripts get the same object, as JSON."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

#: BatchNorm is as good with so many samples on each machine as with the whole batch (Wu and He 2018, arXiv 1803.08494).
MIN_BATCH_NORM: Final = 16
CHECKPOINT_SECONDS: Final = 30.0
NO_CHECKPOINTS: Final = (
    "--checkpoint: a script that splits its loader has no log for a fast-forward; let it save its own checkpoints"
)


class ClusterRequest(NamedTuple):
    """The cluster that scripts want to join, as in `grapevine.join`. num_loops: how many scripts one daemon connects. splits_loader:
    `--split loader`. seed: that of the cluster, if it is a new one; its scripts then start before their daemon. short_seconds: as in
    `Lead`. checkpoint: the folder of `--checkpoint`, as an absolute path. words, run_seed: with that, the script and its
    arguments, and the seed if this machine begins the run."""

    addresses: list[str]
    num_loops: int = 1
    min_peers: int = 1
    secret_file: str | None = None
    certificates: str | None = None
    metrics_port: int = 0
    preset: str | None = None
    local_steps: int = 1
    whole_batches: bool = False
    listen: str | None = None
    seed: int | None = None
    short_seconds: float = 0.0
    splits_loader: bool = False
    min_batch_norm: int = MIN_BATCH_NORM
    full_precision: bool = False
    checkpoint: str | None = None
    checkpoint_seconds: float | None = None
    resumes_changed: bool = False
    words: Sequence[str] = ()
    run_seed: int | None = None

    def to_json(self) -> str:
        return json.dumps(self._asdict())

    @classmethod
    def from_json(cls, text: str) -> ClusterRequest:
        return cls(**json.loads(text))


def splits_loader(split: str | None, *, whole_batches: bool, local_steps: int, min_batch_norm: int) -> bool:
    """Return whether these options select `--split loader`. Raises ValueError if they contradict each other."""
    needs_loader = "--whole-batches" if whole_batches else "--local-steps" if local_steps > 1 else ""
    if split not in (None, "calls", "loader"):
        raise ValueError(f"--split: use calls or loader, not {split!r}")
    if split == "calls" and needs_loader:
        raise ValueError(f"{needs_loader}: this option needs --split loader, not --split calls")
    if local_steps < 1:
        raise ValueError(f"--local-steps: use at least 1, not {local_steps}")
    if min_batch_norm < 1:
        raise ValueError(f"--min-batch-norm: use at least 1, not {min_batch_norm}")
    if (split == "loader" or needs_loader) and min_batch_norm != MIN_BATCH_NORM:
        raise ValueError(
            f"--min-batch-norm: this option has no effect with {needs_loader or '--split loader'}; leave it out"
        )
    return split == "loader" or bool(needs_loader)
