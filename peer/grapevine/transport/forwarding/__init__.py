"""Connects peers that can't reach each other, through a forwarder that both can reach.

A forwarder only copies the bytes of a TCP connection. The gRPC channel on top of it has its own mutual TLS between the two peers.

A tunnel ends in a loopback port at both peers, so the channel above it is unchanged. It is a gRPC stream itself, so it needs no second
open port. The price is a second layer of TLS, and copies in Python.

A restarted first host serves as a forwarder for a few seconds before it begins a new run, so that peers behind NAT can report the
existing run to it.
"""
