"""Gossip for scripts (`--algorithm`). The algorithms are those of tasks.

hooks/ runs in the script's process, daemon/ makes the script the trainer of a peer, and protocol/ keeps the scripts of all peers in step.
The two processes exchange the messages of scripts/channel/gossip.py. The round itself is in grapevine/gossip/.
"""
