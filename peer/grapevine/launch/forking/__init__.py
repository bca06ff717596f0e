"""The fork server (forkserver.py), and the modules that it imports for their side effects."""
