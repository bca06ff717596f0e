"""The channel between a daemon and the processes that compute for it on the same machine.

Messages travel over a connection, and vectors lie in shared memory. Shared calls have a second connection, for their own messages
(protocols/shared_calls/messages.py)."""
