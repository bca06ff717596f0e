"""Stages tensors on the host, times a device, and detects unsupported ones."""
