"""The ring all-reduce (ring.py), the protocol that chooses its members (views.py), and how a round waits for them (agreement.py)."""
