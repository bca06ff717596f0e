"""What all engines need in the user's process: patches, files, the training state and its recovery."""
