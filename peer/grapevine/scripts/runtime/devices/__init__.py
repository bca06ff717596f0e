"""Host-device transfers and device timing, for all engines."""
