"""What all engines need to replay a script after a resume or a late join."""
