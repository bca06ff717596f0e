"""The parts of the operating system, the terminal and torch that only scripts need."""
