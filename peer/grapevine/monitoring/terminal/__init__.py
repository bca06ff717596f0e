"""What the commands show in a terminal: messages, the live table of a cluster, and the summary of a run."""
