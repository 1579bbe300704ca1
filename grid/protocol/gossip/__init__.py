"""Checks and keeps the announcements by which peers learn of each other's jobs."""
