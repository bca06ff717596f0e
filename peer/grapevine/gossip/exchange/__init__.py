"""The exchange of vectors between two neighbours (exchanges.py), and its deadlines (waits.py).

A late exchange of models continues in later rounds (carrying.py). A parameter server receives before it sends (requests.py).
"""
