"""A former name of the package `grapevine.topology`."""

from grapevine.system.former_names import keep, share_modules

keep(__name__)
share_modules(__name__)
