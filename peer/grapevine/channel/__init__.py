"""Communication between a daemon and the processes that compute for it on the same host.

Messages use a socket or pipe, and vectors use shared memory. The default engine has a second connection for its own messages
(scripts/forward/protocol/local_messages.py). In this package, "the loop" is the process that runs the user's training loop.
"""
