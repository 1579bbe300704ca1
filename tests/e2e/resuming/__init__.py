"""Tests of `grid submit --resumable` on real peers."""
