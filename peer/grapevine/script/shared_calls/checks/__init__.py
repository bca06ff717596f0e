"""The shardability check, which tests whether sharding a forward pass preserves its outputs and gradients.
Start with `ShardabilityCheck`."""
