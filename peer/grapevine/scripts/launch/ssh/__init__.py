"""`grapevine run --hosts`: runs `grapevine run` on each host, through the `ssh` of the system.

The launcher (launcher.py) does not participate in the training. It has one connection to an agent on each host (connection.py, agent.py),
and the agent ends with it. Every host runs the whole script, so the launcher takes the output (output.py) and the files (results.py) of
one.
"""
