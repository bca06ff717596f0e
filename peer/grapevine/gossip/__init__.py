"""Decentralized SGD: ring all-reduce, D-PSGD, MATCHA and others, with rounds that do not wait for stragglers (Non-blocking SGD).

This package has no clock, socket, thread or log. Time is an argument. The daemon and the simulator drive it, for tasks and for scripts.

docs/guides/non-blocking-dpsgd.md describes a round of Non-blocking D-PSGD. Six files implement it. Read them in this order:

1. mixing/gossip_round.py: `run_round` is the algorithm. It requests a gradient, applies it, and averages the model with those of the
   neighbours. A slow edge instead averages a slice of the model during each computation.
2. mixing/slice_mixing.py encodes and mixes the models or their slices. It implements the default, `--mixing-order auto`.
3. interpreter.py executes the requests. It starts the exchanges and the computation, and waits until the round closes.
4. grapevine/training/chunks/accumulator.py sums the gradients of the batch's chunks, so that a straggler contributes those that it has
   finished. It is outside this package, with the thread that computes them.
5. round_closing/policies.py decides when the round closes. With `First`, that is when any peer has finished its batch.
6. exchange/carrying.py collects the models that have arrived, and lets late exchanges continue in the next rounds.

Each part imports only from parts further down in this list:

    ending.py        decides when a training ends
    partitions.py    detects peers that can't mix with each other
    algorithms/      one module for each value of `--algorithm`
    interpreter.py   runs the rounds of every algorithm
    mixing/          the weighted average with the neighbours
    allreduce/       the ring all-reduce, and the agreement on its members
    exchange/        the exchange of vectors with a neighbour, its deadlines, and the size of its slices
    robustness/      screening and quarantine of faulty peers
    actions.py       what the interpreter requests from the daemon or the simulator
    core/            the base class of algorithms, their effects, and the control messages
    round_closing/   when a round stops waiting for gradients

Besides the terms of docs/reference/glossary.md, its modules use these:

- [d] after a name is the shape of a vector. A model has d elements: p parameters, and then its float buffers.
- Effect: a request that an algorithm yields, such as "compute a gradient". The interpreter turns it into actions for its driver.
- Plan: a peer's neighbours and mixing weights in one round, which the topology determines.
- Sample clock: the number of samples in all updates of the cluster so far. The learning rate depends on it.
- Mass: the weight of a peer's model in the mean that the mixing preserves (core/run_weights.py).
- Displacement: the change of a model by the local steps of one round.
- Record: what a peer publishes about itself (grapevine/members/records.py).
- CLOSED message: reports that a peer has finished its batch of a round, or has closed the round (core/coordination.py).
- Quota: the number of chunks in a full round.
- Carry: to continue in the next round. This applies to an unfinished chunk (--in-flight), and to an unfinished exchange (--max-staleness).
- Slice: the part of the model that a slow edge exchanges at a time (exchange/slices.py).
- Grace: the time to finish a batch after its round has closed (round_closing/grace.py).
- Short exchange: one that a round waits for (core/link_model.py).
- Suspect: a peer that sent nothing before a deadline (grapevine/members/deadlines.py).
- View: the agreed set of peers that participate in a ring all-reduce (allreduce/views.py).
- Origin: the random id of a process in a broadcast (core/broadcast.py).
"""
