"""Communication graphs, mixing matrices and MATCHA schedules: the public name of the package `grapevine_topology`."""

from grapevine_topology import *  # noqa: F403
from grapevine_topology import __all__ as __all__
