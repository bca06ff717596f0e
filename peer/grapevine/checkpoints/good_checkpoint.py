"""The checkpoint of a run's last good validation, in FOLDER/good/peer-ID. It is a hard link, which outlasts the newest checkpoints."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.checkpoints.old_folders import link_or_copy

GOOD: Final = "good"
#: The suffix of a checkpoint that the next good validation will confirm.
CANDIDATE: Final = ".candidate"


def good_folder(own: Path) -> Path:
    """Return the folder for the good checkpoint, given the peer's usual one."""
    return own.parent / GOOD / own.name


def keep_good(own: Path, files: Sequence[Path], samples_clock: int) -> None:
    """Keep the newest checkpoint that precedes a good validation. Raises OSError.

    Args:
        own: The peer's folder.
        files: The checkpoints in it, the oldest first.
        samples_clock: That of the validated model.
    """
    if not files:
        return
    folder, name = good_folder(own), f"{samples_clock:015}"
    folder.mkdir(parents=True, exist_ok=True)
    kept = [*folder.glob(f"*{files[0].suffix}"), *folder.glob(f"*{CANDIDATE}")]
    wanted = {}
    if earlier := [file for file in (*kept, *files) if file.stem <= name]:
        newest = max(earlier, key=lambda file: file.stem)
        wanted[folder / f"{newest.stem}{files[0].suffix}"] = newest
    if files[0].stem > name:  # the evaluation has outlasted all earlier checkpoints
        wanted[folder / f"{files[0].stem}{CANDIDATE}"] = files[0]
    for target, source in wanted.items():
        if not target.exists():
            link_or_copy(source, folder / "link.partial")
            (folder / "link.partial").replace(target)
    for file in kept:
        if file not in wanted and (earlier or file.suffix == CANDIDATE):
            with suppress(FileNotFoundError):
                file.unlink()
