"""The protocols of the three engines, as state machines. They have no clock, socket, thread or log: time is an argument.

Each engine has the same name here, in `daemon` and in `script`."""
