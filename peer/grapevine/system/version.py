"""The version of Grapevine."""

__version__ = "0.5.0"
