"""Ended jobs: how long they are kept, and how they are removed.

Read `archive.py` first. `folders.py` reads one job's folder, and `index.py` spares a starting peer
from reading them all. `retention.py` removes jobs when their time is over or room is short, and
`grid.peer.jobs.owner_requests` does so on all machines when the owner asks for it.
"""
