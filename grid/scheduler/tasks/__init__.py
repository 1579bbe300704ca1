"""Tracks each task of a job from its declaration to its result."""
