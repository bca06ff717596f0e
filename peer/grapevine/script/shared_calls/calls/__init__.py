"""Carries out a call of the model. work.py decides whether to take it from the log, to divide it, or to compute it whole."""
