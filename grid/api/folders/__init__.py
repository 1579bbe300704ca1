"""The job's folder, of which each process has a copy, and how changes travel between the copies.

`folder.py` collects what a task has changed, and resets the copy for the next one;
`sent.py` finds what a caller has changed by the time of a call. `changes.py` describes single
changes and applies them. `watch.py` asks the kernel whether there were any, and `opens.py` records
whether a task appended or overwrote. `unsent.py` explains errors about files that were never sent,
and `questions.py` raises them where Python would only say that there is no such file. `outside.py`
tells of files that stay where a task has written them. In a sandbox, `walls.py` and `caught.py`
explain what is hidden, and `private.py`, `scratch.py` and `leftovers.py` bring home what is left in
its /tmp and home.
"""
