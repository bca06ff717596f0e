"""Decentralized SGD: ring all-reduce, D-PSGD, MATCHA and others, with rounds that do not wait for stragglers (Non-blocking SGD).

This package has no clock, socket, thread or log. Time is an argument.

Besides the terms of docs/reference/glossary.md, its modules use these:

- [d] after a name is the shape of a vector. A model has d elements: p parameters, and then its float buffers.
- Sample clock: the number of samples in all updates of the cluster so far. The learning rate depends on it.
- Displacement: the change of a model by the local steps of one round.
- Record: what a peer publishes about itself (grapevine/members/records.py).
- CLOSED message: reports that a peer has finished its batch of a round, or has closed the round (coordination.py).
- Suspect: a peer that sent nothing before a deadline (grapevine/members/deadlines.py).
- View: the agreed set of peers that participate in a ring all-reduce (views.py).
- Origin: the random id of a process in a broadcast (broadcast.py).
"""
