"""Load balancing for all engines: shard sizes for heterogeneous machines, slow links, failure timeouts and speedup reports."""
