"""Patches the file functions of a script, so that all machines read the same, and only right results reach the user's files."""
