"""What every algorithm builds on: its base class, the effects that it yields, and the control messages of a round.

**CLOSED messages** (coordination.py). The first one of a round reaches all peers. With `quorum` and `deadline`, each peer also sends its
own to its neighbours. `deadline` estimates its timeout from these and a rotating sample of peers. `barrier` floods all of them.

**The sample clock** comes from these sources:

    ring-all-reduce, slowmo, diloco     it is part of the all-reduce
    shared-batch, sync-sgd, async-sgd   the leader or the parameter server
    relay, ad-psgd                      each message has its sender's newest counts
    all others, and plug-ins            tallies (sample_clock.py)

With `ad-psgd`, the counts spread by one hop per averaging, so a run on a large, sparse graph exceeds `--max-samples`. With tallies, a
peer that reaches `--max-samples` sends its clock to its neighbours, so that none trains on alone. A joining peer copies the counts with
the model. A checkpoint has only the clock, from which a resumed run counts on. With only `--max-rounds`, the final count is extrapolated.

**The repair of the graph** (healer.py) is local, so peers with different views differ only near the peers in question. MATCHA is not
optimized again, because that takes O(N^3) and would change every edge's weight. A grown run keeps `--peers` in its handshake and its
checkpoints; only the range of valid ids is larger.
"""
