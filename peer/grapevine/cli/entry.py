"""Run a command of `grapevine`, and convert errors to a message and an exit code."""

import atexit
import errno
import gc
import logging
import signal
import sys
from collections.abc import Callable

import typer

from grapevine.channel.events import record_error
from grapevine.cli.root import make_app
from grapevine.system.event_loop import Background
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.logs import as_json, event
from grapevine.system.own_process import exit_at_once, print_notice
from grapevine.system.stopping import has_abandoned_threads
from grapevine_topology import TopologyError

log = logging.getLogger("grapevine.run")


def main() -> None:
    """Run the command that the user typed. An expected error ends it with a message on standard error and a documented exit code."""
    run_command(_load_commands())


def run_command(app: Callable[[], object]) -> None:
    """Call a function that ends with SystemExit, as a command does, and end the process."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # see grapevine/__main__.py
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # Without this, the garbage collector visits all objects of torch when the interpreter ends. That takes almost a second.
    atexit.register(gc.freeze)
    try:
        _run(app)
    except SystemExit as end:
        # The interpreter would wait for the code of a task that still runs. `run` has closed everything, and has no code of the user
        # in this process, so it saves the time for unloading torch.
        if Background.busy or has_abandoned_threads() or sys.argv[1:2] == ["run"]:
            exit_at_once(end.code if isinstance(end.code, int) else 0)
        raise


def _run(app: Callable[[], object]) -> None:
    """Run the command, and raise SystemExit at its end. Only a bug raises another exception, whose traceback Python prints."""
    try:
        app()
    except Fatal as fatal:
        _fail(fatal.code, fatal.message)
    except (ConfigError, TopologyError) as error:
        record_error(error)
        _fail(ExitCode.CONFIG, str(error))
    except KeyboardInterrupt:
        sys.exit(ExitCode.INTERRUPTED)
    except Exception as error:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            _fail(ExitCode.CONFIG, "too many open files; raise the limit (ulimit -n), or run fewer peers")
        if isinstance(error, OSError) and error.errno == errno.ENAMETOOLONG:
            _fail(ExitCode.CONFIG, f"the path {error.filename!s:.60}... is too long; use a shorter one")
        if not as_json():
            raise
        log.critical(
            "a bug in Grapevine", exc_info=True, extra=event("failed", code=int(ExitCode.BUG), exit=ExitCode.BUG.name)
        )
        sys.exit(ExitCode.BUG)


def _fail(code: ExitCode, message: str) -> None:
    if as_json():
        log.error("%s", message, extra=event("failed", code=int(code), exit=code.name))
    else:
        print_notice(message)
    sys.exit(code)


def _load_commands() -> typer.Typer:
    """Return the command line. `run` does not load the hundreds of options of the other commands, because its scripts would wait."""
    if sys.argv[1:2] == ["run"]:
        return make_app()
    from grapevine.cli.app import app

    return app
