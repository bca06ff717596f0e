"""The root of the command line, with `run` as its only command. app.py adds the others."""

from typing import Annotated

import typer

from grapevine.cli import script
from grapevine.cli.options import Commands
from grapevine.cli.short_help import RunCommand
from grapevine.system.version import __version__


def make_app() -> typer.Typer:
    app = typer.Typer(
        name="grapevine",
        help="A peer-to-peer training daemon for PyTorch. Peers train a task with gossip or all-reduce, on hosts that differ in speed, "
        "fail, or have slow links. Start with `grapevine up -h`, or with `grapevine run -h` for an existing script.",
        cls=Commands,
        context_settings={"help_option_names": ["--help", "-h"]},
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
    )
    app.callback()(_root)
    settings = {"allow_interspersed_args": False, "ignore_unknown_options": True}
    app.command(cls=RunCommand, context_settings=settings)(script.run)
    return app


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"grapevine {__version__}")
        raise typer.Exit


def _root(
    version: Annotated[
        bool, typer.Option("--version", metavar="", callback=_version, is_eager=True, help="Print the version")
    ] = False,
) -> None:
    return None
