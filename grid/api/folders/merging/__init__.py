"""Combines the file changes of tasks that ran side by side, as if they had run one after another.

Where that is impossible, no data is dropped and the user is told. Start with `arrivals.py`.

- `kinds.py` decides, in a worker, whether a task has appended to, overwritten or edited a file.
- `arrivals.py` applies the changes of many tasks to their caller's folder, in the order of calls.
- `lookups.py` tells the caller which files each task has read, missed or listed.
- `siblings.py` warns of a task that did not see another task's change to such a file.
- `temporary.py` returns what tasks on other machines write to the script's temporary files.
"""
