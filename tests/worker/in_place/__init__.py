"""Tests of the marker and the leases of a job that works in place."""
