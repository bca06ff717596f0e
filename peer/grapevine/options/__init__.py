"""The options of a run: their declarations, their validation, and how they are read from command line, environment and files."""
