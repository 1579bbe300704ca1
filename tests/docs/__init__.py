"""Tests that the manual is current, that its examples work and that its links resolve."""
