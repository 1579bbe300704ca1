"""Tests that the interfaces of earlier releases keep working and their stored data still opens."""
