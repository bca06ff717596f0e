"""`grapevine compare`: run the same training with several algorithms, closing policies and scenarios, and compare the results.

run.py runs all combinations. cells.py stores their results. theory.py computes the speed that a run should have in theory. tables.py and
plots.py evaluate the results, and report_page.py writes them to one HTML page. gantt.py and drawing.py are parts of the plots. watch.py
observes the peers of the current run for the live view.
"""
