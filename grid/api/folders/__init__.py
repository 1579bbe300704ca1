"""Keeps a job's files consistent between its script and its tasks, which run on many machines.

This code runs inside the job's own processes: the driver, which runs the script, and the workers,
which run tasks.

Each process has its own copy of the job's folder. These modules synchronize the copies:

- `folder.py` explains the design, collects a task's changes, and resets the copy afterwards.
- `layers.py` packs the changes of a script or task, to be sent with the tasks that it submits.
- `observer.py` turns patches, the kernel's reports and inotify (`watcher.py`) into events.
- `real_paths.py` resolves the links on the way to the home and to /tmp in those events.
- `listings.py` finds the folders that other programs have listed, and `open_detector.py` tells
  whether any file has been opened.
- `changes.py` describes one change to a file, and `merging/` combines the changes of many tasks.
- `effects.py` holds all that a task sends with its result, and converts it to the wire form.
- `local_copy.py` finds the changed files.
- `large_files.py` gives a process large files without copying them, and `digests.py` finds
  hidden edits of those files.
- `opens.py` records how a task opened its files, and which ones it failed to find.
- `touches.py` records which names a worker has ever looked at, and `log_files.py` follows a log
  whose name differs after a takeover.
- `sqlite_wal.py` handles SQLite databases that have a write-ahead log.
- `saved.py` saves and restores the files as part of a checkpoint, which is a saved state from which
  the script can resume.

These modules deal with files that are written outside the job's folder:

- `outside_writes.py` is their entry point, and warns about files that stay on another machine.
- `private.py` sends the files that tasks leave in a sandbox's /tmp and home directory.
- `leftovers.py` receives those files in the script's process.
- `tmp_hooks.py` records which task has created or removed each of those files.
- `tmpdir_results.py` returns the files in `$TMPDIR` whose paths the job has printed.

These modules deal with the user's files that were not sent, and with what a job can't see:

- `placeholders.py` puts stand-ins for those files on the disk, and has them watched.
- `placeholder_hooks.py` handles Python's opens of those, and `listing_order.py` its listings.
- `unsent_hooks.py` and `unsent_messages.py` cover the files that have no placeholder.
- `unsent_list.py` knows the names of those files, and `unsent_stand_ins.py` answers for them.
- `unsent_callers.py` decides whether the job, a library or an import has asked for one.
- `sandbox_hooks.py` and `sandbox_messages.py` cover paths and hosts that the sandbox blocks.
"""
