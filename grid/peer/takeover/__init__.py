"""Makes sure that another machine can take a job over."""
