"""Prepares what scripts need to continue after a restart: the folder of `grapevine run --checkpoint`, and the seed of a site."""

import os
from collections.abc import Sequence
from pathlib import Path

from grapevine.channel.events import CheckpointRefused
from grapevine.channel.variables import CLUSTER
from grapevine.checkpoints.folder import check_writable, seed_for
from grapevine.options.request import ClusterRequest
from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.scripts.checkpoints.gossip_commands import recorded_command
from grapevine.scripts.checkpoints.site_seed import lacks_seeds, seed_file
from grapevine.system.exit_codes import ConfigError
from grapevine.system.own_process import print_notice


def with_checkpoints(request: ClusterRequest, words: Sequence[str]) -> ClusterRequest:
    """Return the request with the run's seed from existing checkpoints, if any.

    Args:
        words: The script and its arguments.

    Raises:
        ConfigError: The checkpoint folder can't be used for this run.
    """
    if request.checkpoint is None:
        return request
    check_writable(folder := Path(request.checkpoint))
    _check_engine(request, folder)
    if request.is_gossip:  # its peers have the checkpoints of tasks
        request = request._replace(words=words)
        return _resume_gossip(request, folder) if files.has_checkpoints(folder) else request
    seed = seed_for(folder)
    if (found := files.read_newest(folder, print_notice)) is not None:
        seed, when = found.header.seed, f"if the first {found.header.steps} steps would be the same"
        _check_command(request, found.path, files.changes(found.header, words), when)
        print_notice(f"the script fast-forwards to the checkpoint of step {found.header.steps} in {folder}")
    return request._replace(words=words, run_seed=seed, seed=None if request.seed is None else seed)


def _resume_gossip(request: ClusterRequest, folder: Path) -> ClusterRequest:
    """Check the command, and keep the batches of the run. Raises ConfigError."""
    from grapevine.checkpoints.resumed import with_saved_batches  # it imports torch

    if (saved := recorded_command(folder, request.words)) is not None:
        _check_command(request, folder, files.changes(saved, request.words), "to continue that training")
    return with_saved_batches(request)


def _check_command(request: ClusterRequest, path: Path, changes: str, when: str) -> None:
    """Raise ConfigError if the script or its arguments have changed. `when` says in which case the user may continue."""
    if changes and not request.resume_changed:
        advice = f"Choose another folder to start from scratch, or add --resume-changed {when}"
        raise CheckpointRefused(str(path), changes, advice).as_error(ConfigError)


def _check_engine(request: ClusterRequest, folder: Path) -> None:
    """Raise ConfigError if a folder has checkpoints of `--split loader` and the request has another mode, or the other way round."""
    if (newest := files.newest_header(folder)) is not None:
        saved = f"--split {newest[0].split}"
    elif any(folder.glob("peer-*/*.safetensors")):
        saved = "a gossip algorithm or a task"
    else:
        return
    if (saved == "--split loader") != (request.splits_loader and not request.is_gossip):
        advice = "Use the options of that run, or choose another folder to start from scratch"
        raise CheckpointRefused(str(folder), f"its checkpoints belong to a run with {saved}", advice).as_error(
            ConfigError
        )


def with_site_seed(request: ClusterRequest, words: Sequence[str], first: int) -> ClusterRequest:
    """Return the request with the site's seed file, if it needs one. Raise ConfigError on failure.

    Args:
        first: The cluster-wide number of this host's first process.
    """
    can_restart = request.checkpoint is not None or request.seed is None
    if not (request.has_own_data and can_restart) or "seed" in request.options:
        return request
    if lacks_seeds(request.checkpoint):
        print_notice("the checkpoints contain no seed for this site, so an unseeded script splits its data with seed 0")
        return request
    try:
        path = seed_file(request.checkpoint, words, os.environ.get(CLUSTER), first)
    except OSError as error:
        raise ConfigError(f"can't save the seed of this site: {error}") from None
    return request._replace(seed_file=str(path.absolute()))


def drop_site_seed(request: ClusterRequest, exit_code: int) -> None:
    """Delete the seed of a complete run without checkpoints, so that the next run gets a new one."""
    if not exit_code and request.seed_file is not None and request.checkpoint is None:
        Path(request.seed_file).unlink(missing_ok=True)
