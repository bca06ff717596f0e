"""The version of Grapevine."""

__version__ = "0.1.0"
