"""Keeps the random numbers of a site private (`--partition own`)."""
