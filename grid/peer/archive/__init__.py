"""Stores the jobs that have ended on this peer, and removes them when they expire.

- `archive.py` is the collection of ended jobs. Read it first.
- `folders.py` names and reads the files in one job's folder.
- `index.py` keeps a summary file, so that the peer need not read every folder at startup.
- `keeping.py` writes what an ended job keeps for `--reuse`.
- `retention.py` chooses the jobs to remove when they expire or disk space is short.

`grid.peer.kept` repairs the copies of ended jobs across the grid, and carries out `grid forget`.
"""
