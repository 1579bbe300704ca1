"""Serves a job's actors on its leader. docs/design/actors.md has the design and its invariants.

The table of calls is `grid.replication.state.actors`, and the users' side is `grid.api.actors`.

- `service.py` passes calls to the actors' workers, and answers to the callers. Read it first.
- `callers.py` gives each caller an identity that is the same in every attempt, and finds cycles.
- `keeping.py` gets the blobs of calls onto the replicas before the calls are logged.
"""
