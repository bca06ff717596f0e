"""The tasks that are part of Grapevine. `BUILT_IN` in grapevine/training/task.py contains their names."""
