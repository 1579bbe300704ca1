"""Tests `grid add` without real peers."""
