"""The commands that show what a job is doing, and why it is slow."""
