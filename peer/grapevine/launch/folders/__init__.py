"""The folders in which the processes of a script run. Only one process writes into that of the user."""
