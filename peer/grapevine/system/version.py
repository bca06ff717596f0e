"""The version of Grapevine."""

__version__ = "0.8.0"
