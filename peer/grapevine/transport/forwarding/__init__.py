"""Connects peers that can't reach each other, through a forwarder that both can reach.

A forwarder only copies the bytes of a TCP connection. The gRPC channel on top of it has its own mutual TLS between the two peers."""
