"""Terminal output: messages, the live table of a cluster, and the summary of a run."""
