"""Load balancing for all engines: the speeds of machines and links, the sizes of shards, and the gain over one machine."""
