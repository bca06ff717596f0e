"""Mixing: the weighted average of a model with those of its neighbours. Start reading at gossip_round.py."""
