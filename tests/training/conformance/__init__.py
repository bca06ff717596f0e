"""The conformance suite for tasks: one peer equals a plain loop, and a blocking ring equals DistributedDataParallel."""
