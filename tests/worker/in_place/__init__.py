"""Tests of the marker and the tickets of a job that works in place."""
