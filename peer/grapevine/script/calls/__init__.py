"""Shared calls in the process of the script: `nn.DataParallel` across machines, without a master.

Every machine runs every line with whole batches. Only a call of the model is divided: each machine computes a shard of its rows, and all
get all results (all-gather). The gradients of the shards are all-reduced when the script first reads one.

- hooks.py sees the calls. work.py decides for each: take it from the log, divide it, or compute it whole
- module_call.py is such a call of a module, and trainer.py a step of Hugging Face's Trainer
- trial.py finds out whether a call can be divided, and doubts.py when to repeat that. replays.py has its random numbers
- divided.py and later.py divide it, and gradients.py adds up its gradients
- streaming.py and buckets.py overlap a large all-reduce with the backward pass. group.py keeps it on the GPUs of one host
- exchanges.py is the interface to the protocol (grapevine/calls). fast_forward.py and state.py bring a late machine back
"""
