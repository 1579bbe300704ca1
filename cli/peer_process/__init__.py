"""Starts this machine's peer and prepares its home folder."""
