"""Limits the influence of a faulty peer. Start reading at screening.py."""
