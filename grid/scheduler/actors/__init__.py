"""Serves a job's actors on its leader. docs/design/actors.md has the design and its invariants.

The table of calls is `grid.replication.state.actors`, and the users' side is `grid.api.actors`.

- `service.py` takes the callers' calls, recognises reruns, and sends answers. Read it first.
- `hosts.py` gives the actors' workers their calls, and takes their answers and snapshots.
- `record.py` logs the events, and keeps the table small.
- `volumes.py` packs the table's old calls into blobs, and `volume_store.py` finds them there.
- `script_replay.py` gives a replayed script its answers in their recorded order, and in batches.
- `callers.py` gives each caller an identity that is the same in every attempt, and finds cycles.
- `keeping.py` starts the actors' part of a run, and gets the blobs of calls onto the replicas.
"""
