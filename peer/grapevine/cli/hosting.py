"""Prints the invitation of `grapevine peer`, if it is the host of an open run."""

import sys

from grapevine.cli.invitations import files_to_copy, join_command, named_classes
from grapevine.launch.slots.open_run import OpenRun
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import joined
from grapevine.security.keyring import is_local


def print_invitation(run: OpenRun, reporter: Reporter) -> None:
    """Print how to join and how to end the run. Only a terminal gets the secret."""
    config, address = run.slot.config, run.slot.addresses[0]
    classes, is_seen = named_classes(config), sys.stdout.isatty() and not reporter.as_json
    files = f"copy {joined(files_to_copy(classes))} there and " if classes else ""
    how = "to join from this host, " if is_local(address) else f"to join from another host, {files}"
    if not run.has_own_secret:
        keys = "--certificates FOLDER" if config.certificates else "--secret-file FILE"
        text = f"{how}run:\n  {join_command(address, classes)} {keys}"
    elif is_seen:
        command = join_command(f"{address}/{run.slot.keyring.secrets[0]}", classes)
        text = f"{how}run this line, which contains the secret:\n  {command}"
    else:
        text = run.how_to_invite
    reporter.emit(text, "invitation", address=address)
    for notice in run.notices():
        reporter.emit(notice, "said", style="dim")
