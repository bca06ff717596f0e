"""What a process needs from Python and the operating system: logs, files, the event loop, imports and exit codes."""
