"""`grapevine run --install`: builds a cached virtual environment on hosts that only have Python.

The launcher lists the packages (plan.py, requirements.py), and packs those that no index has (wheels.py). Before it starts the agent of a
host, it runs installer.py there, through a connection of its own (client.py).

It installs in two layers, so that a change to Grapevine or to an editable package does not install torch again.
"""
