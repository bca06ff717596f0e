"""The core of a gossip peer in the user's process. It gets the model and the optimizers, patches nothing, and guesses nothing.

`Site` (site.py) makes all requests to the daemon, and `BackgroundSite` (background.py) trains on while one is open. Two packages drive the
core: sites/api for `grapevine.Gossip`, and scripts/gossip/hooks for an unchanged script. It runs in one process. It reaches the tensors
through `Transfers` (transfers.py), which hides whether other ranks hold parts of them.
"""
