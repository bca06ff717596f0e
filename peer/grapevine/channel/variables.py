"""The names of the environment variables that launchers set for a script or a machine."""

from __future__ import annotations

from typing import Final

#: The address of the daemon and its key.
DAEMON: Final = "GRAPEVINE_LOOP"
#: The number of cores, if several loops on this computer share them.
CORES: Final = "GRAPEVINE_CORES"
#: The time at which the scripts of this computer were started, if others run in the same folder.
STARTED: Final = "GRAPEVINE_STARTED"
#: A folder for the files of a loop that nobody needs after the run.
FILES: Final = "GRAPEVINE_FILES"
#: A file to which the first script adds its warnings, so that those of the others are not repeated.
WARNINGS: Final = "GRAPEVINE_WARNINGS"
#: The folder of a script that must not write results (launch/folders/private_copy.py).
PRIVATE: Final = "GRAPEVINE_PRIVATE"
#: The name that ssh and Slurm give the cluster, as HOST:PORT. Their machines can have different `--join` addresses.
CLUSTER: Final = "GRAPEVINE_CLUSTER"
#: The number that ssh and Slurm give a machine's first process, for `{peer}`. A colon and the
#: distance between its numbers can follow.
FIRST: Final = "GRAPEVINE_FIRST"
#: A file that always has the number of steps of the first script (launch/ssh/agent.py).
STEPS: Final = "GRAPEVINE_STEPS"
#: Until this file exists, a script that has failed before its first step stays in the cluster. The scripts of other hosts begin only when
#: they have joined it, and would otherwise meet the same error one after the other.
HOLD: Final = "GRAPEVINE_HOLD"
#: The file that a child of a script creates if it has not used the cluster (script/children.py).
UNUSED: Final = "GRAPEVINE_UNUSED"
#: A folder for what the first script reads from its standard input, if there are other scripts (script/standard_input.py).
INPUT: Final = "GRAPEVINE_INPUT"
#: The name of a file in the folder of FILES. It exists when the first script has ended, so no more input follows.
INPUT_ENDED: Final = "input-ended"
