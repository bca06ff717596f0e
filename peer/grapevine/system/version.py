"""The version of Grapevine."""

__version__ = "0.2.0"
