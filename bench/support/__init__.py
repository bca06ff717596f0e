"""Shared benchmark code: baselines, emulated slow links, script launchers and result files."""
