"""Compares `grapevine.Gossip` and both callbacks with one process, for everyday training recipes.

Each of the two sites has three of the six classes. So a site that does not really learn from the other one ends near 50 %, which equal data
would hide. A recipe is a function of a `Place`, and runs unchanged at each site and in the one process, which has all classes.
"""
