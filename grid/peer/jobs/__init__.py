"""Accepts, hosts, leads and reports the jobs on this peer."""
