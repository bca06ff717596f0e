"""Observability: Prometheus metrics, traces, the web page, terminal output and the report."""
