"""Tells a task about the epochs and the validations of its run, between two rounds.

training/hooks.py has the public API. order.py has the sequence that all peers share, and delivery.py calls the hooks and the schedulers.

A hook may change any attribute, and no snapshot could hold all of them. So a peer that joins or resumes replays the earlier events, and
then loads the saved state over their result. If the options or the length of the run have changed, the values that the replay has set
remain. A peer that has followed the smaller part of a partition first undoes its events (changes.py).
"""
