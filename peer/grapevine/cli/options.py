"""Derive the options of the command line from their declarations (grapevine/options/config.py)."""

import functools
import inspect
import logging
import os
import re
import shlex
import types
import typing
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from rich.markup import escape
from typer.core import TyperGroup

from grapevine.cli.selecting import kept_graph, select
from grapevine.options.config import (
    CHOICE_OPTIONS,
    OF_REQUEST,
    TIMING,
    Config,
    choices,
    declared,
    flag,
    joined,
    options_in,
    validated,
)
from grapevine.options.interfaces import RUN
from grapevine.options.launching import Launch
from grapevine.options.methods import CHOICES
from grapevine.options.plug_in_options import separator_advice
from grapevine.options.plug_ins import OPTION_TABLES, option_texts
from grapevine.options.scripts import REFUSED
from grapevine.options.sources import ENV_PREFIX, Placed, load
from grapevine.options.task_names import MAIN, is_own_task, is_same_task, split_task
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.logs import as_json, configure_logs
from grapevine_topology.graph import check_size

log = logging.getLogger("grapevine.run")

#: The groups of options in the help, the reference and the config file: the first option of each group, and its title.
GROUPS = {
    "run": "Cluster",
    "task": "Training",
    "scenario": "Emulated devices and network",
    "target_loss": "End and results",
    "peer": "This peer",
    "log_level": "Logs and traces",
}
#: Finds the part "(default: ...)" of an option's description. Options have it if their default depends on other options.
DEFAULT = re.compile(r" \(default: ([^)]*)\)")
#: In that part, these words precede the default for a script, if it is another one than for a task.
FOR_SCRIPT = ". For a script: "
#: A boolean option x has a second parameter, which turns it off. The name of this parameter has this prefix: no_x.
NO = "no_"
#: The key in the `meta` of a command's context that `--help-all` sets.
ALL_HELP = "grapevine.all_help"
#: The algorithms with which only a script has an option.
_ONLY_FOR_SCRIPTS = dict.fromkeys(("compress", "compress_ratio"), ("ring-all-reduce",))


def switch(name: str, text: str, **shown: Any) -> Any:
    """Return a boolean flag with the help text `text`."""
    return typer.Option(name, metavar="", help=text, **shown)


#: Options that several commands have.
SecretFile = Annotated[Path | None, typer.Option("--secret-file", help="File with the secret of the cluster")]
Certificates = Annotated[Path | None, typer.Option("--certificates", help="Folder with ca.crt, tls.crt and tls.key")]


def _panels() -> dict[str, list[str]]:
    """Return the names of the options in each group of the help and the documentation, by its title."""
    title, panels = "", dict[str, list[str]]()
    for name in Config.model_fields:
        title = GROUPS.get(name, title)
        panels.setdefault(title, []).append(name)
    for choice in ("algorithm", "topology", "closing", "partition"):
        names = [name for name, own in CHOICE_OPTIONS.items() if own.choice == choice]
        panels[f"Options that depend on {flag(choice)}"] = names
    panels["This peer"].append("announce")  # `grapevine join` has it too
    of_scripts = [name for name in OF_REQUEST if name != "announce"]
    return panels | {"Only for scripts": of_scripts, "Where a script runs": [*Launch._fields]}


PANELS = _panels()


def with_options(
    names: Collection[str], placed: Placed | None = None, /, *, may_open: bool = False, **always: object
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds config options and --config FILE to a command `f(config, ...)`, which gets their values in `config`.

    Args:
        names: The options that the command accepts. `f` has a parameter for each one that a config lacks.
        placed: Returns the options that a launcher sets, given those of the user.
        may_open: Whether one address without peer ids opens a run.
        **always: Fixed values for options that the user can't set.
    """

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        own = [
            p for p in inspect.signature(command, eval_str=True).parameters.values() if p.name not in ("config", *names)
        ]

        @functools.wraps(command)
        def run(**arguments: Any) -> None:
            file: Path | None = arguments.pop("config", None)
            arguments.pop("help_all")
            chosen = _take_typed(arguments, [name for name in names if name not in OF_REQUEST]) | always
            config = load_config(
                chosen,
                file,
                selects="topology" in names,
                placed=placed,
                may_open=may_open,
                joined_task=arguments.get("task"),
            )
            if "algorithm" in names:  # it selects the graph. This check precedes the import of torch
                check_size(config.topology, config.peers, **config.options_of("topology"))
            command(config=config, **arguments)

        options = (made for name in names for made in _parameters(name))
        return with_parameters(run, [*own, *_common(), *options])

    return decorate


def load_config(
    chosen: Mapping[str, object],
    file: Path | None,
    *,
    selects: bool = True,
    placed: Placed | None = None,
    may_open: bool = False,
    joined_task: str | None = None,
) -> Config:
    """Return the config of a command from its typed options, the environment and a file. Raise ConfigError or Fatal.

    Args:
        selects: Whether to select the algorithm and the graph. `join` gets both from the cluster.
        joined_task: The --task of `join`.
    """
    # Set the log format before the config file is read, so that errors in the file are also reported in this format.
    set_error_format({"log_format": chosen.get("log_format", os.environ.get(ENV_PREFIX + "LOG_FORMAT"))})
    return load(
        chosen,
        os.environ,
        file,
        _of_task,
        set_error_format,
        *((select, kept_graph) if selects else ()),
        placed=placed,
        may_open=may_open,
        declared_by=declared_by,
        joined_task=joined_task,
    )


def with_script_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `grapevine run` and --config FILE to a command `f(typed, file, ...)`, which gets them unvalidated."""
    own = [p for p in inspect.signature(command, eval_str=True).parameters.values() if p.name not in ("typed", "file")]
    names = sorted(options_in(RUN), key=lambda name: name not in Launch._fields)

    @functools.wraps(command)
    def run(**arguments: Any) -> None:
        file, typed = arguments.pop("config"), _take_typed(arguments, names)
        arguments.pop("help_all")
        command(typed=typed, file=file, **arguments)

    options = (made for name in names for made in _parameters(name, for_script=True))
    return with_parameters(run, [*own, *options, *_common()])


def parameters_option(help: str) -> Any:
    """Return the option `--parameters`, which takes a model's size as 7B, 350M, 1.3e9 or 1000."""

    def parse(given: object) -> int:
        text = str(given).strip().upper()
        factor = {"K": 1e3, "M": 1e6, "B": 1e9, "T": 1e12}.get(text[-1:])
        with suppress(ValueError):
            if 1 <= (number := float(text[:-1]) * factor if factor else float(text)) <= 1e15:
                return round(number)
        raise typer.BadParameter(f"{given!r} is not a number of parameters; write for instance 350M, 7B or 1.3e9")

    return typer.Option("--parameters", parser=parse, metavar="<count>", help=help)


def with_parameters(run: Callable[..., None], parameters: list[inspect.Parameter]) -> Callable[..., None]:
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {p.name: p.annotation for p in parameters}
    return run


def _take_typed(arguments: dict[str, Any], names: Collection[str]) -> dict[str, object]:
    """Remove these options from the arguments of a command. Return those that the user has typed."""
    given = {name: arguments.pop(name) for name in names}
    typed = {name: value for name, value in given.items() if value is not None and value != []}
    return typed | {name: False for name in names if arguments.pop(NO + name, False)}


def _of_task(task: str, given: Mapping[str, object]) -> tuple[str, Mapping[str, object]]:
    """Return the full name of a task, and the defaults that it sets. Raise Fatal if it can't be loaded, or ConfigError."""
    if task in (Config.model_fields["task"].default, TIMING):
        return task, {}  # these tasks have the defaults of the config; this avoids the import of torch
    from grapevine.training.loading import declared_options, task_defaults, with_class_name
    from grapevine.training.task import TaskError

    options = validated({"task": task, "task_options": given.get("task_options", ())}).task_options
    try:
        task = with_class_name(task)
        for name in sorted(declared_options(task).keys() & given.keys() - option_texts(options).keys()):
            raise ConfigError(
                f"{flag(name)} is an option of Grapevine, and does not set that of {task}; add --task-option {name}=VALUE"
            )
        defaults = task_defaults(task, options)
    except TaskError as error:
        raise Fatal(ExitCode.CONFIG, str(error)) from None
    if advice := separator_advice("--task-option", option_texts(options), declared_options(task)):
        log.warning("--task-option: %s", advice)  # no error, because the text may be intended
    return task, defaults


def declared_by(task: str) -> Collection[str]:
    """Return the names of the options of a task, or none if it can't be loaded."""
    if is_own_task(task):
        from grapevine.training.loading import declared_options
        from grapevine.training.task import TaskError

        with suppress(TaskError):
            return declared_options(task)
    return ()


def set_error_format(given: Mapping[str, object]) -> None:
    """Report all later errors in the log format that the `given` options select, and with the level debug also their tracebacks."""
    is_debug = given.get("log_level") == "debug"
    if given.get("log_format") == "json":
        configure_logs("json", "debug" if is_debug else "warning")
    elif is_debug and not as_json():
        configure_logs("text", "debug")


class Commands(TyperGroup):
    """The group of all commands. Without it, typer shows `--help <bool>`, as if this option took a value."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        for command in (self, *self.commands.values()):
            if (option := command.get_help_option(ctx)) is not None:
                option.metavar = ""
        return super().parse_args(ctx, args)


def allowed_task(task: str, allowed: str | None) -> str:
    """Return the name by which this host loads the task of a run. For a user's task, that is always the local --task (`allowed`).

    Raises:
        ConfigError: If the user has not allowed the task's code. Built-in tasks need no permission.
    """
    if allowed is None and not is_own_task(task):
        return task
    if allowed is None or not is_same_task(task, allowed):
        spec = f"FILE.py:{split_task(task)[1]}" if split_task(task)[0] == MAIN else shlex.quote(task)
        raise ConfigError(f"the run has the task {task}; if its code may run here, add --task {spec}")
    name = split_task(task)[1]
    return f"{allowed}:{name}" if allowed.endswith(".py") and name else allowed


def _common() -> list[inspect.Parameter]:
    """Return the parameters of every command with options of the config."""
    file = typer.Option(
        "--config", "-c", help="Config file; `grapevine init` writes one with comments", show_default=False
    )
    whole = switch("--help-all", "Show all options", hidden=True, is_eager=True, callback=_show_help)
    return [keyword("config", Annotated[Path | None, file]), keyword("help_all", Annotated[bool, whole], False)]


def _show_help(context: typer.Context, wanted: bool) -> None:
    if wanted:
        context.meta[ALL_HELP] = True
        typer.echo(context.get_help())
        raise typer.Exit


def described(name: str, left_out: Collection[str] = ()) -> str:
    """Return an option's help text, with its valid values and the algorithms or topologies that it applies to, except `left_out`."""
    text = DEFAULT.sub("", declared(name).description or "")
    names = [each for each in choices(name) if each not in left_out]
    if not all(choice in text for choice in names):
        text += f": {', '.join(names)}"
    if name in CHOICE_OPTIONS and len(CHOICES[CHOICE_OPTIONS[name].choice]) > 1:
        text += f". For {joined(each for each in CHOICE_OPTIONS[name].fields if each not in left_out)}"
    return text


def default_of(name: str) -> str:
    """Return the default of an option as text, as in "0.7; 0.9 for diloco". Return "" if there is none."""
    fields = CHOICE_OPTIONS[name].fields if name in CHOICE_OPTIONS else {"": declared(name)}
    by_default: dict[str, list[str]] = {}
    for value, field in fields.items():
        if field.default is not None and field.default is not False and field.default != ():
            by_default.setdefault(_text(field.default), []).append(value)
    if stated := DEFAULT.search(declared(name).description or ""):
        return stated[1]
    if declared(name).default is True:  # the help shows only `--no-x`, where "true" would mean the opposite
        return flag(name)
    if not by_default:
        return ""
    most_common, *others = sorted(by_default, key=lambda default: -len(by_default[default]))
    return "; ".join([most_common, *(f"{default} for {joined(by_default[default])}" for default in others)])


def _text(default: object) -> str:
    return f"{default:g}" if isinstance(default, float) else str(default).lower()


def _parameters(name: str, *, for_script: bool = False) -> list[inspect.Parameter]:
    """Return the command-line parameters of an option. There is one, or for a boolean option two: `--x` and `--no-x`."""
    spelled, field = flag(name), declared(name)
    default = default_of(name).split(FOR_SCRIPT)[-1 if for_script else 0]
    text = described(name, REFUSED if for_script else _ONLY_FOR_SCRIPTS.get(name, ()))
    text += f" [default: {default}]" if default else ""
    shown: dict[str, Any] = {
        "help": escape(text),  # rich would read text in brackets as a style
        "rich_help_panel": next(title for title, members in PANELS.items() if name in members),
        "show_default": False,
    }
    if field.annotation not in (bool, bool | None):
        # A longer placeholder truncates the flags of `grapevine run` in 80 columns.
        option = typer.Option(spelled, metavar="<str>" if name in OPTION_TABLES else field.title, **shown)
        return [keyword(name, Annotated[_plain_type(field.annotation) | None, option])]
    on = typer.Option(spelled, hidden=field.default is True, metavar="", **shown)
    if not spelled.startswith("--"):
        return [keyword(name, Annotated[bool | None, on])]
    off = typer.Option(flag(NO + name), hidden=field.default is not True, metavar="", **shown)
    return [keyword(name, Annotated[bool | None, on]), keyword(NO + name, Annotated[bool, off], default=False)]


def keyword(name: str, annotation: Any, default: object = None) -> inspect.Parameter:
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


def _plain_type(annotation: Any) -> Any:
    """Return the type that typer must parse for this type of a config option. A choice between names is parsed as text, so that the error
    message of the config suggests a valid one."""
    origin = typing.get_origin(annotation)
    if origin is Literal:
        return str
    if origin is tuple:
        return list[str]
    if origin in (types.UnionType, typing.Union):
        return _plain_type(next(arg for arg in typing.get_args(annotation) if arg is not type(None)))
    return annotation
