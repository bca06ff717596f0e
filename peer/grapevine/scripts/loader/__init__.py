"""Loader sharding for scripts (`--split loader`). Its protocol is in shared_batch/, because tasks use it too."""
