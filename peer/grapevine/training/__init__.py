"""Trains models with torch: tasks, data, gradients, optimizers and evaluation. README.md has the rules for this package."""
