"""Connects training loops of users to a cluster. The process of the loop uses cluster.py (`grapevine.join`), and for unmodified scripts
(`grapevine run`) also script_process.py and batches.py. Another process, the daemon, communicates with the other machines (daemon.py)."""
