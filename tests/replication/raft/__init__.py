"""Tests of the Raft consensus algorithm."""
