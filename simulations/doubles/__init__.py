"""Test doubles for a machine's clock, disk, network and processes."""
