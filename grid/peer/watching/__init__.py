"""Tells users what jobs and machines are doing. Nothing here affects how a job runs."""
