"""Trains a task on real peers: Grapevine's own training loop, its validations, its final model, and its launcher.

The daemon (daemon/) sees only a flat vector and a trainer. `TaskPeer` (peer.py) adds what needs the task, from the components that parts.py
builds. The PyTorch code is in training/, because the simulator uses it too.

**From the loss to a neighbour.** With `dpsgd`, one gradient crosses three threads. The event loop must never compute for long, so the
algorithm runs on the math thread. With a small model, the loop does that work itself.

1. Math thread: the algorithm (gossip/mixing/gossip_round.py) yields `Accumulate`. On the loop, gossip/interpreter.py turns that into
   `OpenBatch`, for which daemon/round_runner.py opens the round at the trainer.
2. Trainer thread: training/chunks/trainer.py copies the peer's model into the module (training/model/flat.py), and takes the next indices
   from training/data/sampling.py.
3. training/chunks/chunk.py reads the samples (training/data/reading.py), calls the task's loss, and runs the backward pass into one vector.
4. training/chunks/accumulator.py adds it to the sum of the round. The trainer notifies `Peer`, and continues with the next samples.
5. Event loop: the round closes when the first peer has finished its batch (gossip/round_closing/policies.py). `CloseBatch` takes the sum.
6. Math thread: the algorithm continues with the sum, and training/step/optimizer.py applies it to the peer's model.
7. gossip/mixing/slice_mixing.py encodes the model, and yields the exchange. A slow edge instead sends a slice during the next computation.
8. Event loop: daemon/exchanging.py opens the exchange, and transport/link.py sends the payload and receives that of the neighbour.
9. Math thread: gossip/mixing/formats.py mixes the two models, or gossip/mixing/references.py if the slice is quantized. Both compute on
   the model's device, so only payloads and references cross to the host.

With the default algorithm, task_steps.py gives the trainer a shard of the batch in step 1. An all-reduce of the sum replaces step 5, and
steps 7 to 9 do not exist.

**The other parts.** placement.py chooses threads and devices, and snapshots.py adds the task's state to a snapshot. validation/ evaluates
the run's model. task_end.py and final_state.py give all peers the same final model, and conclusion.py saves it. launch/ has `up` and `fit`.
"""
