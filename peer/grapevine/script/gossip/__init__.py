"""A script as the trainer of a gossip algorithm: it makes its own steps, reports its model, and continues with the mixed one."""
