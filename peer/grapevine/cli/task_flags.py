"""Give each option of a task a flag, such as `--hidden 256` for `--task-option hidden=256`, and list these flags in `--help`."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.markup import escape, render
from typer.core import TyperCommand

from grapevine.cli.options import ALL_HELP, declared_by, keyword, set_error_format, with_parameters
from grapevine.cli.short_help import PEER_TEXT
from grapevine.options.config import OPTIONS, flag
from grapevine.options.plug_in_options import type_of
from grapevine.options.sources import ENV_PREFIX, from_file
from grapevine.options.task_names import is_own_task
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.own_process import print_notice
from grapevine_topology.declared_option import DeclaredOption

_HELP: Final = ("--help", "-h", "--help-all")
#: The name of a flag's parameter is this prefix and the name of the option.
_PREFIX: Final = "of_task__"


class TaskCommand(TyperCommand):
    """A command that trains a task. It imports the task before it parses an unknown flag, or prints its help."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        self.params = [each for each in self.params if not str(each.name).startswith(_PREFIX)]
        known = {flag for each in self.params for flag in each.opts}
        if any(word in _HELP or (word.startswith("--") and word.partition("=")[0] not in known) for word in args):
            try:
                self.params += _flags(args, {*known, *_HELP})
            except (ConfigError, Fatal) as error:
                if not any(word in _HELP for word in args):
                    raise
                print_notice(f"the help lacks the options of the task: {error}")
        _refuse_options_of_others(ctx, {word.partition("=")[0] for word in args} - _options(self))
        left = super().parse_args(ctx, args)
        typed = {name.removeprefix(_PREFIX): ctx.params.pop(name) for name in [*ctx.params] if name.startswith(_PREFIX)}
        if options := [f"{name}={value}" for name, value in typed.items() if value is not None]:
            ctx.params["task_options"] = [*(ctx.params["task_options"] or ()), *options]
        return left


class PeerCommand(TaskCommand):
    """The command `grapevine peer`. Its help has only the common options and those of the task, unless it is `--help-all`."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        if ctx.meta.get(ALL_HELP):
            super().format_help(ctx, formatter)
            return
        formatter.write(PEER_TEXT + "\n")
        if flags := [each for each in self.params if str(each.name).startswith(_PREFIX)]:
            with formatter.section("Options of the task"):
                formatter.write_dl([(_usage(each), render(getattr(each, "help", "")).plain) for each in flags])


class JoinCommand(TaskCommand):
    """The command `grapevine join`. It rejects cluster-wide options with an explanation, instead of reporting them as unknown."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        of_run = {flag(name) for name in OPTIONS} - {option for parameter in self.params for option in parameter.opts}
        for word in args:
            if (option := word.partition("=")[0]) in of_run:
                raise ConfigError(f"{option}: the cluster sets this option; leave it out")
        return super().parse_args(ctx, args)


def _options(command: Any) -> set[str]:
    return {option for parameter in command.params for option in parameter.opts}


def _refuse_options_of_others(ctx: Any, unknown: set[str]) -> None:
    """Raise ConfigError if a word is an option that only other commands have. Click would suggest an unrelated one."""
    commands = {} if ctx.parent is None else ctx.parent.command.commands
    for option in sorted(unknown.intersection(map(flag, OPTIONS))):
        if others := [name for name, command in commands.items() if option in _options(command)]:
            raise ConfigError(f"{option}: `{ctx.info_name}` lacks this option; it belongs to {', '.join(others)}")


def options_of_task(task: str) -> dict[str, tuple[DeclaredOption, Any]]:
    """Import a task, and return the declaration and the type of each of its options. Raise Fatal."""
    from grapevine.training.loading import declared_options, load_task_class
    from grapevine.training.task import TaskError, explained

    try:
        declared = declared_options(task)
        with explained(f"task {task!r} failed to declare its options"):
            return {name: (each, type_of(load_task_class(task), name, each)) for name, each in declared.items()}
    except TaskError as error:
        raise Fatal(ExitCode.CONFIG, str(error)) from None


def _flags(args: Sequence[str], taken: set[str]) -> list[Any]:
    """Return the flags of the task that the command line, the environment or the config file names. Raise Fatal or ConfigError."""
    file = _typed(args, "--config", "-c")
    named = _typed(args, "--task") or os.environ.get(ENV_PREFIX + "TASK")
    in_file = from_file(Path(file), (), lambda values: declared_by(named or str(values.get("task")))) if file else {}
    given = {
        name: _typed(args, f"--{name.replace('_', '-')}")
        or os.environ.get(ENV_PREFIX + name.upper(), in_file.get(name))
        for name in ("task", "log_format", "log_level")
    }
    if not is_own_task(task := str(given["task"])):
        return []
    set_error_format(given)
    parameters = []
    for name, (option, kind) in options_of_task(task).items():
        spelled = f"--{name.replace('_', '-')}"
        text = f"{option.help} [{'required' if option.default is ... else f'default: {option.default}'}]".strip()
        if spelled in taken or name in OPTIONS:
            spelled, kind = f"--task-option {name}", str  # only the help shows it
        made = typer.Option(
            f"{spelled}/--no-{spelled[2:]}" if kind is bool else spelled,
            metavar="" if kind is bool else f"<{kind.__name__ if kind in (int, float, str) else 'value'}>",
            help=escape(text),
            show_default=False,
            rich_help_panel=escape(f"Options of the task {task}"),
        )
        parameters.append(keyword(_PREFIX + name, Annotated[bool | None if kind is bool else str | None, made]))
    app = typer.Typer(add_completion=False)
    app.command()(with_parameters(lambda **_: None, parameters))
    return list(typer.main.get_command(app).params)


def _typed(args: Sequence[str], *flags: str) -> str | None:
    """Return the last value of a flag on the command line."""
    words = [part for word in args for part in (word.split("=", 1) if word.startswith("--") else [word])]
    return next((words[i + 1] for i in reversed(range(len(words) - 1)) if words[i] in flags), None)


def _usage(flag: Any) -> str:
    return f"{', '.join((*flag.opts, *flag.secondary_opts))} {flag.metavar}".strip()
