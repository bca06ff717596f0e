"""`grapevine run --install`: gives a host that has only Python an environment in the user's cache.

The launcher lists the packages (plan.py, requirements.py), and packs those that no index has (wheels.py). Before it starts the agent of a
host, it runs installer.py there, through a connection of its own (client.py)."""
