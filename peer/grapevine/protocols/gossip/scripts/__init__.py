"""The rules by which scripts with gossip keep pace and end together. Each peer derives them from the records, without a leader."""
