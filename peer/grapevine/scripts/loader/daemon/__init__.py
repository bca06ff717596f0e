"""Loader sharding in the daemon: daemon/step_driver.py runs the protocol for a script (loop_link.py) or a task (tasks/task_steps.py)."""
