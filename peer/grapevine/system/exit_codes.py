"""The exit codes of the commands, and the exceptions that end a command with one of them (docs/reference/exit-codes.md)."""

import enum


class ExitCode(enum.IntEnum):
    OK = 0  # the run reached its target loss or a limit, or was stopped by SIGINT or SIGTERM
    BUG = 1  # a bug in Grapevine; the log has a traceback
    CONFIG = 2  # invalid configuration, topology, task or command line
    PORT = 3  # the process can't listen on an address
    ABSENT = 4  # a peer did not connect or answer in time
    LOST = 5  # a peer was lost without which the algorithm can't continue
    REFUSED = 6  # other peers refused the connection, because they have another run, model or options
    NONFINITE = 7  # too many chunks in a row had NaN or infinite gradients, or the loss has exploded
    TASK = 8  # the code of the user's task failed
    INCOMPLETE = (
        9  # a script has ended without the result of the training, a site is missing, or the peers have no common model
    )
    EVICTED = 10  # the operator removed this peer with `grapevine evict`
    INTERRUPTED = 130  # Ctrl-C ended the command immediately


class ConfigError(ValueError):
    """The configuration is invalid. The message is one sentence, which names the option and the fix."""


class Fatal(Exception):
    """An error that ends the process.

    Args:
        message: The message for the user.
        code: The exit code of the process.
    """

    def __init__(self, code: ExitCode, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message

    def __reduce__(self) -> tuple[type[Fatal], tuple[ExitCode, str]]:
        """Make the exception picklable, because a worker process may raise it."""
        return Fatal, (self.code, self.message)


class OtherModel(Fatal):
    """The run or its checkpoint has other tensors than this peer."""


class SlotTaken(Fatal):
    """Another running process already has this peer's id."""


class CheckpointsInUse(Fatal):
    """Another process on this host has locked the checkpoints of this peer's id."""


class UntestedTorch(Fatal, ImportError):
    """The installed torch lacks a private name that Grapevine uses. As an ImportError, it causes no traceback in the fork server."""
