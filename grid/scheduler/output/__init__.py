"""Records the text and the files that a job's script produces, on the peer that runs the script.

- `driver_output.py` copies the script's stdout and stderr into the job's log.
- `output_search.py` finds the files that the job has created or changed, and enforces the limits on
  output files.
- `origins.py` finds edits that keep a file's size and time, and files that were begun by appending.
- `output_files.py` copies those files into the peer's store when the script has ended.
- `snapshots.py` copies them while the job runs, together with those of running tasks.
- `pauses.py` frees removed files when disks are nearly full, and reports when the job pauses.
"""
