"""Tests of seeing what a job is doing, on real peers."""
