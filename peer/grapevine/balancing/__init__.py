"""Load balancing for all engines: the sizes of shards, slow links, silent machines, and the gain over one machine."""
