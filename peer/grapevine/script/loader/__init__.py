"""Gives this machine its shard of each batch of a loader, for shared batches and for gossip. Begin to read at batches.py."""
