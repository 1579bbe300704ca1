"""Tests `grid.Pool`, and correct programs for process pools."""
