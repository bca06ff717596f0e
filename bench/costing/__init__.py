"""The rows of costs.py (`*_rows.py`), the programs that they time (`*_program.py`, task.py), and their workloads."""
