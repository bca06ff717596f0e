"""The daemon's side of gossip for scripts. It runs the same rounds as for tasks (daemon/round_runner.py).

A site is a peer with private data, in federated training. Start reading at gossip_peer.py.
"""
