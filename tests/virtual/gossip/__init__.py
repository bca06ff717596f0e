"""Runs the real daemons of gossip scripts in virtual time, with faults at step numbers.

    script.py    a model of the script, which sends the messages of grapevine/sites/channel/gossip.py
    cluster.py   starts the daemons and their scripts, and injects the faults
    oracles.py   the expected weights
    schedule.py  random combinations of faults: python -m tests.virtual --gossip-scripts

The tests see only what a script sees. The script's hooks, the phases and the search for a slot need real processes: tests/scripts/gossip.
"""
