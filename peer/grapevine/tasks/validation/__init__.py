"""Validates the model of a run, keeps the best one, and stops early. Start reading at validator.py."""
