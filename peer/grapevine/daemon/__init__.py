"""The training daemon: runs one peer on an asyncio event loop, with links, membership, all-reduce, checkpoints and Prometheus metrics.

It drives the state machines of gossip/ and shared_batch/ with a real clock and network. Start reading at base_peer.py and peer.py.

`BasePeer` is the base class of all peers, and `Peer` adds an algorithm with rounds. Neither knows what it trains. `TaskPeer` in
grapevine/tasks and `GossipPeer` in grapevine/scripts build the `Parts`, and implement the hooks of `Peer`. `SharingPeer` has no rounds, and
only reports the steps of a script with the default engine or loader sharding.

- neighbors.py keeps the links that the schedule lists. If a random graph changes faster than a link can be opened, unused links stay open
  for a while.
- watches/link_watch.py publishes the state of each link in the peer's record. Other peers pass records around a link that does not answer,
  so both ends can tell a missing link from a lost peer.
- evictions.py floods a signed order, after which each peer records the evicted one as having left.
- final_model.py ends a run with the mean of all models (mean_model.py). That does not use the exchanges of the rounds, so it needs no
  agreement on a round or a ring.
"""
