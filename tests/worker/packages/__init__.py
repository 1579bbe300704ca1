"""Tests the installation of packages, against indexes on loopback."""
