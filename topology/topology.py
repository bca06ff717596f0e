"""A former name of the package `grapevine.topology`."""

from grapevine.system.former_names import keep

keep(__name__)
