"""Tests of the snapshots of resumable programs, without a peer."""
