"""Generated inputs for every parser (`parsers.py`) and for a real peer's sockets (`sockets.py`).

    python -m tests.security.fuzz parsers --count 1000000 --seed 1
    python -m tests.security.fuzz sockets --count 100000 --seed 1

For parsers a seed gives the same bytes again. For sockets it makes the same choices, with new keys
and ids.
"""
