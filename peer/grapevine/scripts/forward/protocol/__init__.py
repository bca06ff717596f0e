"""The protocol of the default engine: fault-tolerant synchronous data parallelism with uneven shards, over a replicated log.

Every peer runs the entire script. A forward pass ("call" in identifiers) is either sharded, so that each peer computes some of the samples,
or replicated, so that each peer computes all of them. Each forward pass and each all-reduce has a position in the script and an entry in
the log (log.py).

A leader collects the shards of the next entry, and reassigns those of stragglers (exchange.py). It also plans which forward passes are
worth sharding (planning.py). A peer that is behind fast-forwards: its script reads results from the log instead of computing them
(member.py), and then loads the weights of another peer (state_transfer.py).

While all peers agree and are punctual, each host commits the entries by itself (lease.py).

Any peer can compute any entry by itself, so no step needs a quorum. A lost leader, a network partition or a missing entry only costs time.
Fingerprints detect peers whose weights or data diverged (fingerprints.py).

This package uses no clock, socket or thread. A driver (scripts/forward/daemon) passes in messages and the time, and sends the resulting
messages. A `slot` is a peer id, and a `signature_id` identifies a call signature: a module with similar inputs. `is_up_to_date`
means that a peer's weights are current, so it is not fast-forwarding.
"""
