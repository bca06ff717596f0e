"""Refuses to resume a task whose code, data, frozen weights or options differ from those of its checkpoint."""

from pathlib import Path

from grapevine.assembly.parts import plug_in_options
from grapevine.checkpoints.snapshot import BadSnapshot, read_facts
from grapevine.options.config import Config
from grapevine.options.problem import PROBLEM, Problem, difference
from grapevine.system.exit_codes import ConfigError


def check_unchanged(config: Config, peer: int, problem: Problem, checkpoint: Path, *, by_folder: bool) -> None:
    """Raise ConfigError if a checkpoint has another problem, unless the user accepts that. Those of release 0.7 and before have none."""
    try:
        facts = read_facts(checkpoint)
    except BadSnapshot:  # the restore reports it
        return
    if config.resume_changed or PROBLEM not in facts.settings:
        return
    saved = Problem.from_json(facts.settings[PROBLEM])
    if config.partition == "own" and facts.peer != peer:  # it has the data of another site
        saved = Problem(frozen=saved.frozen)
    before, now = facts.settings.get("task options", {}), plug_in_options(config, "task")
    changes = [
        f"has --task-option {n}={before[n]} instead of {text}" for n, text in now.items() if before.get(n, text) != text
    ]
    if found := difference(problem, saved):
        changes.append(found.what)
    if changes and by_folder:
        raise ConfigError(
            f"the checkpoint {checkpoint} {changes[0]}; undo the change, choose another checkpoint folder, or pass "
            "resume_changed=True to continue with the change"
        )
    if changes:
        raise ConfigError(
            f"--resume: the checkpoint {checkpoint} {changes[0]}; undo the change, start a new run with --run NAME, "
            "or add --resume-changed to continue with the change"
        )
