"""The version of Grapevine."""

__version__ = "0.3.0"
