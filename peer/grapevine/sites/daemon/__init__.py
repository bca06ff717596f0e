"""The daemon of a training loop. It runs the same rounds as for tasks (daemon/round_runner.py).

site_daemon.py is its process, gossip_session.py finds its run, and gossip_peer.py is its peer. arrival.py and open_session.py let
`grapevine.Gossip` open a run, or join one with an invitation. In names, a "script" is any loop in another process. A run can mix sites with
unchanged scripts, so this daemon also knows their phases.
"""
