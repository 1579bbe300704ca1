"""The upgrade guard: what a release offered keeps working, and what it stored opens whole."""
