"""The PyTorch side of a task (task.py), for real and simulated peers. It imports no event loop and no network code.

A step reads samples (data/), computes their gradient in micro-batches (chunks/) with the task's module (model/), and applies it (step/).
`grapevine.tasks` follows one gradient through them. The built-in tasks are in training/tasks/.
"""
