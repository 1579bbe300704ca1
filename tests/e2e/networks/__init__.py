"""Tests of real peers behind NATs and firewalls. `lab.py` builds the networks."""
