"""The arguments and results of a call: their structure, rows, bytes, fingerprints and autograd graph."""
