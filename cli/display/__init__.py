"""Formats and prints the command line's output."""
