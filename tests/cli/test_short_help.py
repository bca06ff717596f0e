"""Tests the help that a new user sees first: `grapevine --help` and `grapevine run -h`."""

import re
import shlex

from typer.main import get_command

from grapevine.cli.app import app
from tests.conftest import Grapevine

RUN = get_command(app).commands["run"]  # type: ignore[attr-defined]


def test_run_is_the_first_command(grapevine: Grapevine) -> None:
    commands = grapevine("--help").out.partition("Commands")[2]
    assert re.findall(r"\w+", commands)[0] == "run"


def test_the_short_help_fits_one_screen_between_two_prompts(grapevine: Grapevine) -> None:
    done = grapevine("run", "-h")
    assert done.code == 0
    assert len(done.out.splitlines()) <= 22
    assert max(map(len, done.out.splitlines())) < 80
    assert grapevine("run", "--local", "0", "-h", "missing.py").out == done.out


def test_the_options_of_the_short_help_exist(grapevine: Grapevine) -> None:
    shown = set(re.findall(r"^  (--[\w-]+)", grapevine("run", "-h").out, re.MULTILINE))
    assert len(shown) >= 10
    assert shown - {name for option in RUN.params for name in option.opts} == {"--help"}


def test_the_examples_of_the_short_help_parse(grapevine: Grapevine) -> None:
    examples = re.findall(r"^  grapevine run (.+)", grapevine("run", "-h").out, re.MULTILINE)
    scripts = [RUN.make_context("run", shlex.split(line, comments=True)).params["script"] for line in examples]
    assert scripts == ["train.py"] * 3
