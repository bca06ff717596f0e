"""Loader sharding in the daemon: daemon/step_driver.py runs the protocol for a script (loop_link.py) or a task (daemon/task_steps.py)."""
