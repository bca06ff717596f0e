"""Gossip for scripts (`--algorithm`). The algorithms are those of tasks.

sites/core/ runs in the script's process. hooks/ drives it for an unchanged script, and sites/api/ for `grapevine.Gossip`. daemon/ makes the script
the trainer of a peer, and sites/protocol/ keeps the scripts of all peers in step.
The two processes exchange the messages of sites/channel/gossip.py. The round itself is in grapevine/gossip/.

A script's peer starts at its first step, when the model is known. **For most algorithms,** the script is a trainer with local steps:

1. sites/core/site.py writes the change of the model into a shared vector.
2. sites/daemon/script_trainer.py adds the change to the open round. So a round closes without asking a slow or paused script.
3. sites/daemon/script_link.py gives the script the mixed model, plus its steps that are in no round yet.
4. Each peer computes its own shard from the throughputs in all membership records (sites/protocol/pacing.py).
5. While the script evaluates or saves, hooks/pauses.py swaps in the mean of all models (sites/daemon/interim_means.py).
6. hooks/loop_end.py detects the end of the training loop. When enough scripts have reached it (grapevine/gossip/ending.py), the peers
   average their models (grapevine/daemon/final_model.py).

**With `ring-all-reduce` without local steps,** it contributes gradients instead:

1. hooks/common_steps.py hands each gradient to sites/daemon/gradient_link.py.
2. sites/daemon/gradient_ring.py all-reduces small headers, and then the gradients. With the headers, the peers also vote on the optimizer
   settings (sites/protocol/settings_vote.py). Only its sender withholds a gradient, so different verdicts can't split the ring.
3. The mean becomes an entry of sites/daemon/gradient_log.py. Each script applies these in order, one in each step; a straggler does so later.
4. A script that missed entries, or has different weights, gets a snapshot: a state of the script, and the entries after it.

**A site with private data** exchanges its gradient after all clipping and noise
(scripts/runtime/step_gradients/site_hooks.py). All sites use the step count of the largest one (hooks/step_count.py), and stay in step
(sites/protocol/lockstep.py, sites/protocol/rates.py).

**Design decisions.**

- A script skips steps instead of restoring its position. So its loaders, schedulers and counters are correct, although Grapevine does not
  know them.
- Training ends at the first line from which no step is reachable. A hook on `state_dict` or `eval` can't tell the last evaluation from
  the others, and would miss a direct read of a weight.
- A pause only borrows the mean. If some peers continued from it and others did not, the sum of the replicas would change, and updates
  would be lost.
- Only steps on the current round's model count towards closing it. If carried steps counted, N equal peers would close rounds N times as
  often.
- A peer's parameter vector has a fixed size. So a script that begins to train other parameters gets a new peer (hooks/phases.py).
- The daemon compresses the gradients of a ring, because the second factors are needed while the script of a straggler computes.
- Between two of its batches, a small site repeats the updates instead of copying weights (hooks/site_rules.py). That needs no additional
  messages, works with `--compress`, and gives each site the optimizer state. Only the update rule runs, so schedulers and privacy
  accountants see only the script's own steps.
- An unknown optimizer never sends gradients, because nothing shows where it adds noise. Its weights after the step are safe to send.
- Without a barrier, a site keeps its round open for as long as it usually needs (`Patient` in
  grapevine/gossip/round_closing/policies.py). Otherwise the smallest site would run ahead, and all other gradients would be stale,
  without any speedup.
"""
