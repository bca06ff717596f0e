"""The daemon: runs one peer with asyncio, a trainer thread and a transport.

peer.py                runs one peer from its start to its exit; peer_parts.py builds the parts of the peer
process.py             runs a peer as a process: event loop, signals, HTTP server, exit code
joining.py             brings a peer from its start to its first round
round_runner.py        carries out the actions of the interpreter of rounds (peer/gossip/host.py)
exchanging.py          transfers the vectors of exchanges
control_links.py       handles control messages and links; neighbors.py chooses the links and has the addresses
ring_membership.py     copies the state of another member of a ring, and logs the members
broadcast_links.py     sends the messages of a broadcast to all peers (only for `relay`)
snapshots.py           copies and restores the state of a running peer; checkpointing.py writes it to disk
trainer_choice.py      chooses whether a thread or a process computes gradients
math_thread.py         runs tensor operations outside the event loop
metrics.py             declares the metrics; prometheus_metrics.py exports them
evaluation.py          evaluates the model of this peer on the test set
tracing.py             sets up the option `--tracing`; spans.py records the spans
"""
