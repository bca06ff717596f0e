"""Observers of a running peer. Each one reports one kind of problem to the log, the web page and the terminal."""
