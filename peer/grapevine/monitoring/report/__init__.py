"""Compute the statistics and the report of a run from the measurements of each round. Real and simulated peers use the same code."""
