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

**The leader** is the live peer with the lowest id, and inherits no state. This engine has its own failure detector (peers.py), besides
the membership records of the daemon.

**Leases.** The leader grants one after six entries that needed no decision.

- A script then sends only its shard, and gets only the entry back. Its status and measurements follow in bulk, with a periodic renewal.
  The leader plans only then, or while the measurements contradict its plan.
- A straggler, a mismatch, a veto, a new or lost peer, or a new plan ends the lease.
- Between hosts, the daemons commit, because a daemon can answer while its script is suspended, and logs an entry before its script uses
  it.
- There is no lease while a peer has no shard, or with more than eight hosts (four if a link is slow), because each peer's traffic grows
  with their number. The leader still approves each large all-reduce that passes through a daemon.
- A lease does not prevent a second leader. If a peer loses its leader, the two sides can decide a pass differently, with or without a
  lease. The fingerprints then detect any difference in the weights.

**Vetoes.** After the first sharded pass of a call signature (agreement.py), a peer that can't shard a pass sends a veto. So the steady
state costs no additional message.
"""
