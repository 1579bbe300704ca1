"""Simulations that each answer one question, such as how the load grows with the grid's size."""
