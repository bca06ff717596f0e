"""All-reduces the gradients of sharded passes: in one piece, streamed in buckets, or compressed. Start reading at gradients.py.

A streamed all-reduce overlaps with the backward pass, as in DDP:

1. When the last backward pass of a step begins, the leader compares the fingerprints, and chooses a route (protocol/routes.py).
2. buckets.py flattens each bucket on the device, and copies it to the daemon.
3. The daemon reduces each range as it arrives (daemon/sums.py), and the script copies the result back.
4. If a peer is late or the result is not finite, all peers send their complete vectors instead. Only then does the leader reassign
   shards.

The first all-reduce with a new peer is not streamed, because the deadlines come from earlier all-reduces.

The leader approves each streamed all-reduce, so a peer with different labels never contributes. The backward pass runs during this round
trip. Only the members of a process group wait for the approval, because a collective must not begin on only some of them. With
`--trusted-network`, the request carries a `GroupOffer`, and the approval a `GroupPlan` with the rendezvous keys. While that group
connects, the GPUs of a host all-reduce through their daemon, because two active NCCL communicators can deadlock.

Fingerprints, losses and gradient norms leave the device asynchronously (`start_fetch`), and are read after the synchronization that the
next exchange needs anyway. Without a process group, a streamed all-reduce is announced at the first gradient, so the device has work
while the host reads the fingerprint.

With `--compress`, the results of the two all-reduces alone determine the gradient. So the codec's state needs no agreement and no
checkpoint.
"""
