"""Tests of the transfers between the user's folder and a job's."""
