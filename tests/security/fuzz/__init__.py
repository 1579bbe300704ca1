"""Generated inputs for every parser (`parsers.py`) and for a real peer's sockets (`sockets.py`).

    python -m tests.security.fuzz parsers --count 1000000 --seed 1
    python -m tests.security.fuzz sockets --count 100000 --seed 1

For parsers, the same seed gives the same bytes. For sockets, it gives the same random choices, but
the keys and ids differ between runs.
"""
