"""The command line of Grapevine. app.py declares the commands, and options.py derives their options from the fields of the config."""

from grapevine.cli.entry import main

__all__ = ["main"]
