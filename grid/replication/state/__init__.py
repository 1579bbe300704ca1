"""The content of a job's replicated log: its events, and the job's state that they build.

The log lets another machine take over a job without losing its finished tasks. This package does no
I/O. Start with `events.py` and `job_state.py`.

- `events.py` defines the events.
- `job_state.py` applies them to the state of a job.
- `records.py` holds the part of that state that belongs to one stage, such as one `map` call.
- `range_table.py` is the compact table in which a stage stores ranges of tasks.
- `history.py` lists the compacted history, which has moved from the state to disk.
- `actors.py` holds the calls that the job's actors have received, and their answers.
- `exposure.py` notes what each machine's tasks could reach outside the job, for `--reuse`.
- `snapshot.py` encodes a whole state as bytes, so that old events can be discarded.
"""
