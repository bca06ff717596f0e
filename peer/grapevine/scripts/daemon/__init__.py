"""What the default engine and loader sharding both need in the daemon of a script."""
