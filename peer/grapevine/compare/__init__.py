"""`grapevine compare`: run the same training with several algorithms, closing policies and scenarios, and compare the results.

One run is called a cell. A method is a combination of algorithm and closing policy."""
