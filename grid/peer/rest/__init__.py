"""Lets a machine stop working for a while, or for good, without harming the grid's jobs.

A machine *rests* for a reason: it is paused, outside its hours, in use, on battery, or about to
leave. It then runs no tasks and counts as having no slots (see `Slots.rest`). It stays a member,
and keeps its replicas and files. A *workstation* is a machine that joined with `--when-idle` or
`--hours`, and a *borrowed* machine is one that joined with `--until`.

- `controller.py` connects the other files to the peer. Start here.
- `reasons.py` decides whether this machine rests, and stores its pause.
- `neighbours.py` tells connected peers that this machine rests, and knows which of them do.
- `scripts.py` hands a job's script to a machine that is better suited to run it.
- `departure.py` drains a borrowed machine and makes it leave in time.
- `times.py` parses the times that users type.
"""
