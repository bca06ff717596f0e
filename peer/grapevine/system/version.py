"""The version of Grapevine."""

__version__ = "0.7.0"
