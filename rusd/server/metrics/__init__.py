"""Metrics for Prometheus. The other packages count; each scrape reads their numbers."""
