"""Tests of jobs on real peers of earlier releases, which are built from git's history.

Only the previous release shares a grid with today's code. What older releases have stored is tested
with the homes that they made.
"""
