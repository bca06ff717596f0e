"""The processes of `grapevine run` on this host: their program, environment, GPUs and terminals."""
