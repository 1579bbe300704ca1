"""The formats of `grid submit --reuse` that a peer shares with a job's script. See `book.py`."""
