"""The processes of `grapevine run` on this machine: their program, environment, GPUs and terminals."""
