"""Tests what training scripts need: takeovers, fresh pools, tensors, and early files."""
