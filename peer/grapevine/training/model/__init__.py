"""A task's module as one flat vector (flat.py), and the replica at which passes, steps and evaluations take turns (replica.py)."""
