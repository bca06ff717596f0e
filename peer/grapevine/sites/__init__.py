"""`grapevine.Gossip` and its core."""
