"""What the benchmarks have in common: baselines, hosts with slow links, the start of scripts, and the files of results."""
