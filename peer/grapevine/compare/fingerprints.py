"""Keep `compare --resume` from mixing results from before and after an upgrade, or an edit of the user's code or topology."""

import hashlib
import json
import sys
from collections.abc import Mapping
from pathlib import Path

from grapevine.assembly.algorithm_class import algorithm_class
from grapevine.assembly.parts import make_topology
from grapevine.compare.cells import ALONE, Cell, load
from grapevine.options.config import Config
from grapevine.options.plug_ins import is_class_spec
from grapevine.options.task_names import is_own_task
from grapevine.system.exit_codes import ConfigError
from grapevine.system.version import __version__
from grapevine.training.loading import load_task_class

#: For each run (`Cell.key`), the hashes of its "task", "topology" and "algorithm".
Fingerprints = dict[str, dict[str, str]]


def make_fingerprints(configs: Mapping[Cell, Config], task: str) -> Fingerprints:
    """Return the fingerprints of the runs of a comparison, whose options must be valid."""
    common = {"task": _hash_source(load_task_class(task))} if is_own_task(task) else {}
    fingerprints: Fingerprints = {}
    for cell, config in configs.items():
        if cell.algorithm == ALONE:
            fingerprints[cell.key] = common
            continue
        # Hash the graph instead of its source, so that editing an algorithm in the same module keeps the baselines valid.
        graph, schedule = make_topology(config)
        fingerprints[cell.key] = {**common, "topology": (schedule or graph).digest()}
        if is_class_spec(config.algorithm):
            fingerprints[cell.key]["algorithm"] = _hash_source(algorithm_class(config.algorithm))
    return fingerprints


def check_unchanged(configs: Mapping[Cell, Config], folder: Path, before: Fingerprints, now: Fingerprints) -> None:
    """Raise ConfigError if a finished run in `folder` has another fingerprint now. Runs of older versions have none, and pass."""
    for cell, config in configs.items():
        for option, digest in before.get(cell.key, {}).items():
            if now[cell.key].get(option) == digest or load(cell, folder) is None:
                continue
            fix = "choose another --out"
            if option == "algorithm":
                pattern = folder / "cells" / f"*-{cell.algorithm.replace(':', '.')}-*"
                fix += f", or delete {pattern} to repeat only its runs"
            raise ConfigError(
                f"--resume: {option} {getattr(config, option)} has changed since the runs in {folder}; {fix}"
            )


def check_version(folder: Path) -> None:
    """Raise ConfigError if `folder` has a run of another version. Its defaults may differ, so new runs would not be comparable."""
    for path in (folder / "cells").glob("*.json"):
        try:
            version = json.loads(path.read_text())["report"]["grapevine"]
        except OSError, ValueError, KeyError, TypeError:  # a damaged run is repeated
            continue
        if version != __version__:
            raise ConfigError(
                f"--resume: the runs in {folder} are from Grapevine {version}; finish them with that version, or choose another --out"
            )


def _hash_source(user_class: type) -> str:
    """Hash the files that define a class and its base classes, except those of Grapevine and Python."""
    digest = hashlib.sha256()
    for module in dict.fromkeys(base.__module__ for base in user_class.__mro__):
        if module.partition(".")[0] in ("grapevine", *sys.stdlib_module_names):
            continue
        file = getattr(sys.modules.get(module), "__file__", None)
        if file and Path(file).is_file():
            digest.update(Path(file).read_bytes())
    return digest.hexdigest()[:16]
