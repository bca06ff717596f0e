"""What a command takes from the checkpoints before its peers start: the defaults that a resumed run must keep."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.phases import folder_of, last_phase
from grapevine.checkpoints.snapshot import BadSnapshot, examine
from grapevine.options.config import Config
from grapevine.options.default_graph import default_graph
from grapevine.options.methods import DPSGDOptions
from grapevine.options.request import ClusterRequest
from grapevine.system.own_process import print_notice

#: The setting of a script's snapshot that says whether it had whole batches. Up to version 0.7, it is absent, and the default was shards.
WHOLE_BATCHES: Final = "whole batches"


def newest_settings(path: Path, config: Config, run: str | None) -> Mapping[str, object]:
    """Return the settings in the newest readable checkpoint of a folder or file. The peers report damaged files.

    Args:
        run: The name that its run must have. None: any.
    """
    peers = {*range(config.peers), config.peer or 0}
    with suppress(OSError):
        return _newest([path] if path.is_file() else [file for peer in peers for file in files_of(path, peer)], run)
    return {}


def _newest(files: Iterable[Path], run: str | None) -> Mapping[str, object]:
    with suppress(OSError):
        for file in sorted(files, key=lambda file: file.name, reverse=True):
            with suppress(BadSnapshot):
                settings = examine(file).settings
                if run is None or settings.get("run") == run:
                    return settings
    return {}


def with_saved_batches(request: ClusterRequest) -> ClusterRequest:
    """Return the request of an unchanged gossip script, with the sharded batches of its checkpoints unless an option decides."""
    if request.checkpoint is None or request.whole_batches or request.has_own_data or request.split is not None:
        return request
    folder = Path(request.checkpoint)
    saved = _newest(folder_of(folder, last_phase(folder)).glob("peer-*/*.safetensors"), None)
    if not saved or saved.get(WHOLE_BATCHES):
        return request
    print_notice(
        f"the run in {folder} has sharded its batches, so it continues with --split loader; --whole-batches changes that"
    )
    return request._replace(split="loader")


def resumed_graph(config: Config, saved: Mapping[str, object]) -> str | None:
    """Return the graph that a run keeps from the settings of its checkpoint, if it differs from the default. Otherwise return None.

    A run with another number of peers gets the default, because its new hosts have no checkpoint.
    """
    if not config.has_default_graph or (saved.get("algorithm"), saved.get("peers")) != (config.algorithm, config.peers):
        return None
    assert isinstance(config.method, DPSGDOptions)
    before = saved.get("topology", "ring")  # the default of the releases that did not record it
    graph = default_graph(
        config.peers,
        config.wire_dtype,
        config.method,
        config.model_dump(exclude_unset=True),
        before,
        is_iid=config.is_iid,
    )
    return None if graph == config.topology else graph
