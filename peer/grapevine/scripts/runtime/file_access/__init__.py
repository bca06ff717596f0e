"""Patches a script's file functions, so that all peers read the same inputs and only valid results reach the user's files."""
