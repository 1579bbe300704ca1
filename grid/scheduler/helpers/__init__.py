"""Gives a job's tasks to other peers and takes in their results."""
