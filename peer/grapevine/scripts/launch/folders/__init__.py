"""The folders in which the processes of a script run. Only one process writes into the user's folder."""
