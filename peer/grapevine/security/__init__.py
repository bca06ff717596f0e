"""Mutual TLS from one shared secret: the secret of a cluster, the certificates derived from it, and where a process finds them."""
