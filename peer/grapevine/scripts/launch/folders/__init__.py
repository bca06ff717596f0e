"""The folders in which the processes of a script run. Only one process writes into the user's folder.

The others run in a private copy (private_copy.py). An overlay mount would need privileges, and would show the new files of the writer.
Hosts that share a folder queue up to be its writer (shared_folder.py).
"""
