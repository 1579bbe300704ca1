"""Checks and stores the announcements by which peers learn of each other's jobs.

The peer that leads a job regularly announces the job's state, and each peer forwards new
announcements to its neighbours. `grid.peer.jobs.gossip` does the sending.

- `announcements.py` signs announcements, and checks that each comes from its job's leader.
- `job_board.py` keeps the latest announcement of each job.
"""
