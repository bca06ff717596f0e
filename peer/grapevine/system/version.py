"""The version of Grapevine."""

__version__ = "0.6.0"
