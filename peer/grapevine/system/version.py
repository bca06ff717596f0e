"""The version of Grapevine."""

__version__ = "0.4.0"
