"""Notes beside a peer's checkpoints, from which a restarted command learns that its run has already started, or has ended."""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from grapevine.options.config import Config
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.output import write_atomically

#: The options of the command that last trained in this folder.
START: Final = "start.json"
#: The name of the run and its limits, such as --max-rounds, after it has reached one of them.
END: Final = "end.json"
#: The name of the run, its limits and an `Ending`, from the end of the training on. Without END, the model may not be saved yet.
ENDING: Final = "ending.json"
#: Exists from a rollback until its first checkpoint. The older checkpoints have the id of the abandoned run.
ROLLBACK: Final = "rollback.json"
#: A restart repeats these exit codes, so that it does not turn a failed run into a success. The values are the advice.
FAILED_ENDS: Final = {
    ExitCode.NONFINITE: "For a new run, add --run with a new name",
    ExitCode.TASK: "To continue it, set a higher limit",
    ExitCode.INCOMPLETE: "To continue it, start all peers with a higher limit",
}


class Ending(NamedTuple):
    """Why a training has ended, and how many peers took part in it then."""

    reason: str
    num_peers: int


def record_ending(folder: Path, peer: int, limits: Mapping[str, Any], ending: Ending) -> None:
    """Record that the training is over, so that a restarted peer only saves the model. Raises OSError."""
    write_note(folder / f"peer-{peer}" / ENDING, {"limits": limits, **ending._asdict()})


def read_ending(folder: Path, peer: int, limits: Mapping[str, Any]) -> Ending | None:
    """Return how the training with these limits has ended, or None."""
    match read_note(folder / f"peer-{peer}" / ENDING):
        case {"limits": noted, "reason": str(reason), "num_peers": int(count)} if noted == limits and reason:
            return Ending(reason, count)
    return None


def record_start(folder: Path, peer: int, command: Mapping[str, Any]) -> None:
    """Record the options with which a peer has begun to train. Raises OSError."""
    write_note(folder / f"peer-{peer}" / START, command)


def has_started(folder: Path, peer: int, command: Mapping[str, Any]) -> bool:
    """Return whether the peer last trained with these options."""
    return bool(read_note(folder / f"peer-{peer}" / START) == command)


def limits_of(config: Config) -> dict[str, Any]:
    """Return the name of the run and the options that can end it, such as `max_rounds`, by their names."""
    limits = {
        name: getattr(config, name) for name in ("run", "max_rounds", "max_samples", "max_seconds", "target_loss")
    }
    later = {name: getattr(config, name) for name in ("max_epochs", "early_stopping_patience")}
    return limits | {name: value for name, value in later.items() if value}  # older notes lack these keys


def record_end(folder: Path, peer: int, limits: Mapping[str, Any], error: Fatal | None = None) -> None:
    """Record that the run has reached a limit, so that no peer trains again after a restart. Raises OSError.

    Args:
        limits: The name of the run and all its limits, such as --max-rounds.
        error: The error of this peer. It is recorded if it concerns the result of the run.
    """
    if error is not None and error.code in FAILED_ENDS:
        limits = {**limits, "error": [error.code, error.message]}
    write_note(folder / f"peer-{peer}" / END, limits)


def has_ended(folder: Path, limits: Mapping[str, Any], parameter_server: int | None = None) -> bool:
    """Return whether the run has already reached one of these limits. Raise Fatal if it ended with an error on all peers.

    The note of any peer is enough, because a lost peer never writes one. If the folder has files of the parameter server, only they decide.
    """
    server = folder / f"peer-{parameter_server}"
    errors = []
    for each in [server] if any(server.glob("*")) else _of_peers(folder):
        match read_note(each / END):
            case {"error": [int(code), message], **ended} if ended == limits and code in FAILED_ENDS:
                advice = FAILED_ENDS[ExitCode(code)]
                errors.append(Fatal(ExitCode(code), f"this run has already ended with an error: {message}. {advice}"))
            case note if note == limits:
                return True
    if errors:
        raise errors[0]
    return False


def forget_ends(folder: Path) -> None:
    """Delete the end notes of all peers, including absent ones, because a training begins."""
    for each in _of_peers(folder):
        with suppress(OSError):
            (each / END).unlink()


def write_note(path: Path, values: Mapping[str, Any] | Sequence[int]) -> None:
    """Write a note atomically. Raises OSError."""
    write_atomically(path, json.dumps(values).encode())


def read_note(path: Path) -> object:
    """Return the values of a note, or None if it is missing or damaged."""
    try:
        return json.loads(path.read_bytes())
    except OSError, ValueError:
        return None


def _of_peers(folder: Path) -> list[Path]:
    return [path for path in folder.glob("peer-*") if re.fullmatch(r"peer-\d+", path.name)]
