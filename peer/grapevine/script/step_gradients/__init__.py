"""Takes the gradient of each optimizer step out of a script and puts a mean in its place, for shared batches and for gossip.

Begin to read at hooks.py."""
