"""Turn garbage collection off until freeze_gc.py. The fork server imports this module first, because the collector would search the
objects of torch many times while they load."""

import gc

gc.disable()
