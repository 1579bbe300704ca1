"""Serves this machine's metrics to Prometheus, for `grid join --metrics`.

This package and its libraries are imported only if the option is set.

- `collector.py` defines the metrics, and reads them from the peer's parts.
- `endpoint.py` answers HTTP requests.
"""
