"""Copies between accelerators and the host, and the time that a device needs, for all engines."""
