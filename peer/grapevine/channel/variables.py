"""The names of the environment variables that launchers set for a script or a host."""

from typing import Final

#: The address of the daemon and its key.
DAEMON: Final = "GRAPEVINE_LOOP"
#: The number of cores, if several scripts on this host share them.
CORES: Final = "GRAPEVINE_CORES"
#: The start time of this host's scripts, if others run in the same folder.
STARTED: Final = "GRAPEVINE_STARTED"
#: A folder for a script's temporary files.
FILES: Final = "GRAPEVINE_FILES"
#: A file to which a script adds each warning as a line of JSON, so that the launcher can show it once.
WARNINGS: Final = "GRAPEVINE_WARNINGS"
#: The folder of a script that must not write results (scripts/launch/folders/private_copy.py).
PRIVATE: Final = "GRAPEVINE_PRIVATE"
#: The cluster's name under ssh and Slurm, as HOST:PORT. It is needed because hosts can have different `--join` addresses.
CLUSTER: Final = "GRAPEVINE_CLUSTER"
#: The value of `{peer}` for a host's first process under ssh and Slurm. A colon and the stride for its other processes can follow.
FIRST: Final = "GRAPEVINE_FIRST"
#: A file that always has the number of steps of the first script (scripts/launch/ssh/agent.py).
STEPS: Final = "GRAPEVINE_STEPS"
#: A file to which `grapevine run` and its first script append their events (channel/events.py).
#: The script keeps this variable, so it must not look like an option to other commands.
EVENTS: Final = "_GRAPEVINE_EVENTS"
#: Until this file exists, a script that failed before its first step stays in the cluster. Scripts on other hosts start only after joining,
#: and would otherwise hit the same error one after another.
HOLD: Final = "GRAPEVINE_HOLD"
#: The file that a child of a script creates if it has not used the cluster (scripts/children.py).
UNUSED: Final = "GRAPEVINE_UNUSED"
#: A folder for what the first script reads from its standard input, if there are other scripts (scripts/runtime/standard_input.py).
INPUT: Final = "GRAPEVINE_INPUT"
#: The name of a file in the folder of FILES. It exists when the first script has ended, so no more input follows.
INPUT_ENDED: Final = "input-ended"
