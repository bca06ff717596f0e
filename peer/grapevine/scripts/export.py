"""`grapevine export` for a script: save its trained weights, from a checkpoint or from a running peer."""

from collections.abc import Sequence
from pathlib import Path

from grapevine.checkpoints.snapshot import BadSnapshot, unpack_tree
from grapevine.monitoring.terminal.console import Reporter
from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.scripts.runtime.state.weights import weights_in
from grapevine.sites.export import write_state_dict
from grapevine.system.exit_codes import ConfigError


def checkpoints_in(folders: Sequence[Path]) -> list[Path]:
    found = [each for folder in folders for each in (*folder.glob(files.FINAL), *files.files_in(folder))]
    return [each for each in found if not files.is_outdated(each)]


def newest_state(paths: Sequence[Path], reporter: Reporter) -> memoryview:
    """Return the state with the most steps in these checkpoints, mapped from its file. Raises ConfigError."""
    newest = None
    for path in paths:
        try:
            found = files.read_mapped(path)
        except (files.BadCheckpoint, OSError) as error:
            why = f"can't be read: {error.strerror}" if isinstance(error, OSError) else error
            reporter.emit(f"{path} {why}; it is not used", "checkpoint-damaged", path=str(path))
        else:
            newest = found if newest is None or found.header.position > newest.header.position else newest
    if newest is None:
        raise ConfigError(f"export: none of the {len(paths)} checkpoints in {paths[0].parent} can be used")
    return newest.state


def write_weights(packed: memoryview, path: Path, reporter: Reporter) -> None:
    """Write the models in the state of a script to a file. Raises ConfigError and Fatal."""
    try:
        state = unpack_tree(packed, copy=False)
        names, steps = state["names"], int(state["steps"])
        weights = weights_in(state["groups"], names)
    except BadSnapshot, LookupError, TypeError, AttributeError:
        raise ConfigError("export: the state of the script is damaged") from None
    is_old = state.get("is_final") is False
    remark = ". These are not the final weights, but those of the last checkpoint" if is_old else ""
    write_state_dict(weights, len(names), steps, 1, remark, path, reporter)
