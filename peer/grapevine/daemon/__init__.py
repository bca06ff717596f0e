"""The daemon: runs one peer with asyncio, a trainer thread and a transport. Begin to read at peer.py."""
