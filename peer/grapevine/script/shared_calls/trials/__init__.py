"""Finds out by experiment whether a call can be divided. Begin to read at trial.py."""
