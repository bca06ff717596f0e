"""Builds the schedule, algorithm and optimizer of a run from its options. The daemon and the simulator use the same parts."""
