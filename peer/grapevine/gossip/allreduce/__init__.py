"""The ring all-reduce (ring.py), the protocol that chooses its members (views.py), and how a round waits for them (agreement.py).

Simulated peers begin with the view of all peers, and use the same protocol after the first peer is lost.
"""
