"""What all engines need in the daemon of a script."""
