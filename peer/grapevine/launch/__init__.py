"""Starts a peer in its slot, for tasks and scripts. All commands use the same functions:

1. slots/start.py finds a slot, which is a peer id: `local_slot` for `up`, `configured_slot` for `peer`, and `SlotSearch` for `join` and
   for scripts. A restarted peer contacts the addresses that it remembers (slots/known_peers.py), and takes its former slot
   (slots/former_slots.py). Under `srun`, the options come from slots/slurm_step.py.
2. slots/process.py starts the peer (`open_peer`).

A child process is a new interpreter, and inherits only the standard streams. Only `up` and `compare --simulate` use forking/forkserver.py,
so that many processes import torch only once. A peer with a task may fork a process for its gradients
(training/chunks/gradient_process.py).
"""
