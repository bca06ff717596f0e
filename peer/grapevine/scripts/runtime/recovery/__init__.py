"""What all engines need to replay a script after a resume or a late join.

Start reading at inventory.py. An engine marks the start of a replay, and restores the inventory at the point at which it was saved.

    references.py        finds the script's objects, and names them by their reference paths
    changes.py           detects changed tensors by version counters and checksums
    serialized.py        locates the tensors in bytes, so that no pickle comes from another host
    shard_variables.py   keeps the current shard local, by watching which variables the last skipped steps replace
    reads.py             records and replays the values that the script reads from tensors
    counters.py          restores the Python numbers that depend on the batch size

A checkpoint reads only a sample of each dataset. The receiver hashes its datasets before and after its first replay, so a write that the
sample has missed causes an error.
"""
