"""The PyTorch side of a task: data partitions, gradient accumulation over micro-batches (chunks), optimizers, evaluation, and emulated
stragglers. README.md has the rules for this package."""
