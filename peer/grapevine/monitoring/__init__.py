"""What a user can watch: Prometheus metrics, traces, the web page, the terminal and the report."""
