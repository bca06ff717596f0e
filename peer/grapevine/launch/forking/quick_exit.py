"""Let the fork server exit without unloading torch, which takes a second.

The server holds the command's standard output open, so `fit` and pipelines wait for its exit.
The server runs no code of the user, and its children forget this handler.
"""

import atexit

from grapevine.system.own_process import exit_at_once

atexit.register(exit_at_once, 0)
