"""The exchange of vectors between two neighbours (exchanges.py), and its deadlines (waits.py).

A late exchange of models continues in later rounds (carrying.py). A parameter server receives before it sends (requests.py).

If a neighbour does not begin an exchange, the peer drops it at a deadline. In later rounds it does not wait for that neighbour, until a
message from it arrives.

An edge begins with the whole model (slices.py). On a slow link, that delays its first slice by one transfer. But fast links are exact
from the first round, and the duration of the whole model separates latency from bandwidth. Without that, the slices on a busy host would
shrink to nothing.
"""
