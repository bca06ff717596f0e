"""The daemon's side of the default engine: driver.py runs the protocol, and sums.py performs the large all-reduces."""
