"""Drives the core (sites/core) for an unchanged script, whose model, steps, pauses and end it finds through patches.

Start reading at gossip_loop.py. life_cycle.py has the states of a script.
"""
