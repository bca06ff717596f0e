"""Builds the events of a task's replica, and refuses schedules, hooks and samplers that can't work with the options of the run."""

from functools import partial

from grapevine.assembly.parts import num_train_samples, planned_steps, samples_per_step
from grapevine.gossip.core.run_length import RunLength
from grapevine.options.config import Config
from grapevine.system.exit_codes import ConfigError
from grapevine.training.events.delivery import Events
from grapevine.training.model.replica import Replica
from grapevine.training.step.optimizer import MasterOptimizer
from grapevine.training.step.optimizer_forms import drives
from grapevine.training.step.schedule_check import check_bare_scheduler
from grapevine.training.step.update_rules import OwnRule


def own_rule(optimizer: object) -> OwnRule | None:
    """Return the rule of the task's own optimizer, if this is one."""
    return optimizer.rule if isinstance(optimizer, MasterOptimizer) and isinstance(optimizer.rule, OwnRule) else None


def make_events(
    config: Config, replica: Replica, rule: OwnRule | None, length: RunLength, step_samples: int = 0
) -> Events | None:
    """Return None if the task has neither hooks nor a plateau scheduler. Raises TaskError."""
    if not (replica.hooks or (rule and rule.schedulers.plateaus)):
        return None
    return Events(replica, rule, length, step_samples or samples_per_step(config), config.eval_steps or 0)


def needs_epochs(config: Config, rule: OwnRule | None, events: Events | None) -> bool:
    """Return whether the task's hooks or schedulers need the size of an epoch."""
    of_events = events is not None and (events.has_epoch_hooks or (events.gets_validations and not config.eval_steps))
    return of_events or bool(rule and rule.schedulers.counts_epochs)


def check_events(config: Config, replica: Replica, rule: OwnRule | None, events: Events | None, epoch: int) -> None:
    """Try the schedulers and the hooks before the training. `epoch` is the result of `epoch_samples`. Raises ConfigError and TaskError."""
    name, length = replica.task.name, num_train_samples(config, replica.epoch_data)
    if events is not None and events.gets_validations and config.eval_steps == 0:
        raise ConfigError(
            f"--eval-steps: task {name!r} has a plateau scheduler or a hook that needs validations; leave out 0"
        )
    if needs_epochs(config, rule, events) and not length:
        is_for_validations = not needs_epochs(config.model_copy(update={"eval_steps": 1}), rule, events)
        advice = "give it __len__" + ", or set --eval-steps" * is_for_validations
        raise ConfigError(
            f"--task: a hook or a scheduler of task {name!r} counts epochs, but the training set has no length; {advice}"
        )
    if events is not None:
        events.warn_about_frozen()
    if rule is not None and not rule.follows_length:
        epoch_steps = (epoch or length * config.peers) / samples_per_step(config)
        num_steps = planned_steps(config, epoch or length * config.peers)
        for each in rule.schedulers.returned:
            if each.is_bare:
                for optimizer in filter(partial(drives, each.scheduler), rule.optimizers):
                    check_bare_scheduler(replica.task, optimizer, each.scheduler, num_steps, epoch_steps)
