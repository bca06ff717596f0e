"""What is known about each kind of call, from trials and from measured times, and the gain that follows."""
