"""The daemon of `grapevine run` and `grapevine.join`: it connects each script of this host to a peer of its engine."""
