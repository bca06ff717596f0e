"""Gives this peer its shard of each DataLoader batch, for loader sharding and gossip. Start reading at batches.py."""
