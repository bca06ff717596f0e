"""Imports torch's compiler. This is a module, because the fork server can only be given modules to import."""

from grapevine.system.torch_internals import import_compiler

import_compiler()
