"""Pipelines of several jobs, and jobs that work in a folder which the machines share."""
