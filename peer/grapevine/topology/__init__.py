"""Communication graphs, mixing matrices and MATCHA schedules: the public name of the package `grapevine_topology`."""

from grapevine.system import former_names as _former_names
from grapevine_topology import *  # noqa: F403
from grapevine_topology import __all__ as __all__

_former_names.share_modules(__name__)
