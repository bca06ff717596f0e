"""The exchange of vectors between two neighbours (exchanges.py), and its deadlines (waits.py).

A late exchange of models continues in later rounds (carrying.py). A parameter server receives before it sends (requests.py).

If a neighbour does not begin an exchange, the peer drops it at a deadline. In later rounds it does not wait for that neighbour, until a
message from it arrives.

A slow edge exchanges the model in slices (slices.py). instability.py detects if that mixing diverges.
"""
