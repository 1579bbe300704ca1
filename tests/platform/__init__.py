"""Tests of `grid.platform`, and of whole grids on a system that has only POSIX."""
