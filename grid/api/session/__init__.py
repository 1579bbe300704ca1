"""The state of one process that uses the grid, from its first call to its exit."""
