"""The training daemon: runs one peer on an asyncio event loop, with links, membership, all-reduce, checkpoints and Prometheus metrics.

It drives the state machines of gossip/ and shared_batch/ with a real clock and network. Start reading at base_peer.py and peer.py.
"""
