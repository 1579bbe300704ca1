"""Tests of `grid shell` and `grid forward` on real peers."""
