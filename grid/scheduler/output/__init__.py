"""Records the text and the files that a job's script produces."""
