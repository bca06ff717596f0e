"""The core of a gossip peer in the user's process. It gets the model and the optimizers, patches nothing, and guesses nothing.

`Site` (site.py) makes all requests to the daemon. Two packages drive it: sites/api for `grapevine.Gossip`, and
scripts/gossip/hooks for an unchanged script. The core runs in one process. It reaches the tensors through `Transfers`
(transfers.py), which hides whether other ranks hold parts of them.
"""
