"""Prometheus metrics. Components keep their own counters, and each scrape reads them."""
