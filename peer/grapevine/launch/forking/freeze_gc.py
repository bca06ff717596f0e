"""Exclude all existing objects from garbage collection. The fork server imports this module last. Otherwise the garbage collector of each
peer would write to the half million objects of torch, and so each peer would get its own copy of their memory."""

from grapevine.system.quick_imports import quick_imports

with (
    quick_imports()
):  # its end freezes the objects and enables the collector, and it ends the freeze in time for Triton
    pass
