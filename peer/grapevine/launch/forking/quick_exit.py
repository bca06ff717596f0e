"""Let the fork server exit without unloading torch. That would take a second, and whoever reads the command's output would wait for it.

The server runs no code of the user, and its children forget this handler.
"""

import atexit

from grapevine.system.own_process import exit_at_once

atexit.register(exit_at_once, 0)
