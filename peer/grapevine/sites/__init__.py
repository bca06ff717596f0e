"""`grapevine.Gossip` and its core: the user's own loop trains as a gossip peer. It patches nothing, and needs nothing of scripts/.

    api/       `grapevine.Gossip`, for one process or all ranks of a group. `grapevine.callbacks` builds on it
    core/      runs in the loop's process. api/ drives it, or scripts/gossip/hooks/ for an unchanged script
    daemon/    a separate process, which makes the loop the trainer of a peer. The round itself is in grapevine/gossip/
    protocol/  keeps the loops of all peers in step, and sets the pace of `Gossip.chunks`
    channel/   the messages between the two processes

A loop's peer starts when the model is known. **For most algorithms,** the loop is a trainer with local steps:

1. core/site.py writes the change of the model into a shared vector.
2. daemon/script_trainer.py adds the change to the open round. So a round closes without asking a slow or paused loop.
3. daemon/script_link.py gives the loop the mixed model, plus its steps that are in no round yet. A loop of `Gossip` trains on
   meanwhile (core/background.py).
4. To evaluate, the loop borrows the mean of all models (daemon/interim_means.py). An unchanged script also does so to save.
5. When a loop has ended, the peers average their models (grapevine/daemon/final_model.py). Longer loops train on, and get a later mean
   (grapevine/gossip/ending.py).
6. After the final mean, the sites agree on other weights, such as an EMA or the best checkpoint (daemon/agreements.py).

**With `ring-all-reduce` without local steps,** it contributes gradients instead. For `grapevine.Gossip`, see api/ring_leader.py,
and daemon/site_ring.py for the length of its rounds.

1. The loop hands each gradient to daemon/gradient_link.py.
2. daemon/gradient_ring.py all-reduces small headers, and then the gradients. With the headers, the peers also vote on the optimizer
   settings (protocol/settings_vote.py). Only its sender withholds a gradient, so different verdicts can't split the ring.
3. The mean becomes an entry of daemon/gradient_log.py. Each loop applies all of these in order; a straggler does so later.
4. A loop that missed entries, or has different weights, gets a snapshot: a state of the loop, and the entries after it.

**Design decisions.**

- A pause only borrows the mean. If some peers continued from it and others did not, the sum of the replicas would change, and updates
  would be lost.
- Only steps on the current round's model count towards closing it. If carried steps counted, N equal peers would close rounds N times as
  often.
- The daemon compresses the gradients of a ring, because the second factors are needed while the loop of a straggler computes.
- An unknown optimizer never sends gradients, because nothing shows where it adds noise. Its weights after the step are safe to send.
- Without a barrier, a site with private data keeps its round open for as long as it usually needs (`Patient` in
  grapevine/gossip/round_closing/policies.py). Otherwise the smallest site would run ahead, and all other gradients would be stale,
  without any speedup.
- With common data, a loop with whole batches gets the weights and the factor of a task's peer (grapevine/gossip/core/site_paces.py). They
  multiply its learning rate during each step (core/step_rates.py).
"""
