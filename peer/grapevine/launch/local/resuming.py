"""Checks the folder of `grapevine run --checkpoint` before the scripts start."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from grapevine.checkpoints import script_checkpoints as files
from grapevine.options.request import ClusterRequest
from grapevine.system.exit_codes import ConfigError
from grapevine.system.own_process import print_notice


def with_checkpoints(request: ClusterRequest, words: Sequence[str]) -> ClusterRequest:
    """Return a request with the seed of the checkpoints, if it has any. words: the script and its arguments. Raises ConfigError."""
    if request.checkpoint is None:
        return request
    files.check_writable(folder := Path(request.checkpoint))
    if request.is_gossip:  # its peers have the checkpoints of tasks
        return request
    seed = files.seed_for(folder)
    if (found := files.read_newest(folder, print_notice)) is not None:
        seed, changes = found.header.seed, files.changes(found.header, words)
        if changes and not request.resumes_changed:
            raise ConfigError(
                f"--checkpoint: can't continue from {found.path}, because {changes}. Choose another folder to begin again, or add "
                f"--resume-changed if the first {found.header.steps} steps would be the same"
            )
        print_notice(f"the script fast-forwards to the checkpoint of step {found.header.steps} in {folder}")
    return request._replace(words=words, run_seed=seed, seed=None if request.seed is None else seed)
