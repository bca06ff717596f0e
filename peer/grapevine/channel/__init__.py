"""The channel between a daemon and the processes that compute for it on the same machine."""
