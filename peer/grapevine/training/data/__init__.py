"""How a peer gets its samples: sampling.py and samplers.py order their indices, and reading.py reads them.

In a run that grows, dealing.py and ledger.py divide these orders further. own_order.py is for unchanged scripts."""
