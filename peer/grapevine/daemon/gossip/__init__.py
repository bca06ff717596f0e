"""Gossip for scripts in the daemon. The rounds are those of a task (daemon/round_runner.py). Start reading at gossip_peer.py."""
