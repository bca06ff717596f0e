"""The entry point of `python -m grapevine` and of the command `grapevine`."""

import sys

# `python -m` searches the current folder first. There, a user's file `signal.py` would replace the module of Python.
if __name__ == "__main__" and not sys.flags.safe_path:
    sys.path.append(sys.path.pop(0))

import signal

from grapevine.system import own_process
from grapevine.system.quick_imports import quick_imports
from grapevine.system.restart import restart

restart()
own_process.repair_streams()

# The imports take a second or more. If the user presses Ctrl-C during that time, this ends the process without a traceback. `main` restores
# the usual handler.
if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
    signal.signal(signal.SIGINT, signal.SIG_DFL)

# This variable must be set before numpy is imported. It lets numpy use only one thread. The computation of a MATCHA schedule factorises
# many small matrices. On a busy machine, several threads need up to 20 times as long for that as one thread.
own_process.set_own_variable("OPENBLAS_NUM_THREADS", "1")

with quick_imports():
    from grapevine.cli import main

if __name__ == "__main__":
    main()
