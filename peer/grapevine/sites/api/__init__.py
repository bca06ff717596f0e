"""`grapevine.Gossip`: one process or one torch.distributed group is a site, and trains as one peer. Start reading at gossip.py.

Only rank 0 has a daemon, and runs the core (sites/core) through leader.py. Meanwhile the other ranks serve its requests for tensors. All
ranks then get its result, and decide only by that, or by values from all ranks. So they can't take different branches.

    the block    gossip.py has the public methods, site_rank.py builds the parts, and leader.py drives the core.
                 options.py and replica.py check the arguments, and identity.py describes them to other sites
    a step       loop_steps.py, from the hooks in step_hooks.py. position.py, cadence.py and intervals.py follow the step of the run,
                 and so do schedule.py and schedulers.py, with instances.py.
                 observations.py and eager_hooks.py record batches and losses
    unfreezing   unfreezing.py and unfreezing_code.py. narrow_checkpoint.py continues a run that has stopped for it
    chunks       chunks.py and chunk_gradients.py. protocol/chunk_pace.py decides how many run
    the ring     ring.py, ring_leader.py, ring_ranks.py and loss_scales.py
    data         site_data.py, batches.py, shares.py and loaders.py
    state        optimizer_states.py, and site_state.py for registered objects. weight_averages.py averages EMAs at the end,
                 and training/step/weight_copies.py lets an optimizer's copies of the weights follow the run
    evaluation   mean_pace.py and results.py
    the end      own_end.py tells the others where and why the loop ends, with stalls.py. stop_signals.py lets it leave after a signal.
                 agreement.py is for the weights that a framework loads after the final mean
    ranks        ranks.py, rank_group.py, group_transfers.py and shards.py

**Design decisions.**

- The daemon sees the unsharded model. Pairing rank r with rank r of another site would need equal layouts.
- The ranks communicate through a gloo group and host memory. So a wait for other sites leaves no collective of NCCL pending, and no
  device holds more than its shard. Only the gradients of unfrozen weights, which DDP leaves out, use the script's group.
- A slow or restarted site jumps to the step of the run, and its scheduler follows. Only the ring replays what a site has missed, because
  all its sites must keep the same weights.
- Each site reads all data, from a start of its own (shares.py). So the sites need no agreement about it, and may come and go.
- If a late site has a newer state, the daemon starts a new peer, and any request of `Leader` can raise `Outdated`. So a method that waits
  for the daemon needs `@restarting`.
"""
