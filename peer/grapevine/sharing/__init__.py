"""Several machines make the same training steps together: each computes a part of every batch, and they add up their gradients.

One machine of the cluster, the lead, decides which gradients a step contains (lead.py). All others send it their gradients and get the sum
(steps.py). If the lead is lost, the next machine takes its place. The gradients of large models travel directly between all machines, and
the lead only says whose gradients count.

The protocol uses no clock, socket or thread: it gets messages and the time as arguments, and returns messages.
"""
