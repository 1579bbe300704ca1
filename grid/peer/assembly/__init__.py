"""Builds the parts of a peer, the daemon on each machine of a grid.

The parts are built in four groups. Each group may use those before it:

1. `local.py` builds the parts that need no network, such as the blob store and the slots.
2. `connections.py` builds those that reach other members and know who they are.
3. `work.py` builds those that run tasks for any job.
4. `leadership.py` builds those that accept jobs, store their logs and run their scripts.

`parts.py` lists the parts in the order in which they declare their messages, commands and tasks
(see `grid.peer.wiring`). A part that no other part needs is built in that list, so a new feature
usually adds one line to it.

A part gets everything that it needs through its constructor. Where two parts need each other, the
earlier one gets a lambda that refers to the later one, and doesn't call it before both exist.
"""
