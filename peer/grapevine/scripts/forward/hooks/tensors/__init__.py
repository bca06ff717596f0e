"""Utilities for the arguments and outputs of a forward pass: flattening, slicing, serialization, fingerprints and autograd graphs."""
