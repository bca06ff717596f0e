"""Exclude all existing objects from garbage collection. The fork server imports this module last. Otherwise the garbage collector of each
peer would write to the half million objects of torch, and so each peer would get its own copy of their memory."""

from grapevine.system.quick_imports import quick_imports

# The end of this block freezes the objects and enables the collector. It also arranges that the freeze ends in time for Triton.
with quick_imports():
    pass
