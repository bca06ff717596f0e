"""Loader sharding in the daemon: driver.py runs the protocol for a script (loop_link.py) or a task (daemon/task_steps.py)."""
