"""Tests how the submitter chooses a job's packages, against indexes on loopback."""
