"""Formats and prints the output of the command-line program `grid`.

- `console.py` does all writing to stdout and stderr.
- `terminal.py` removes dangerous escape sequences from a job's output.
- `keys.py` lets q close a view that keeps updating.
- `text.py` formats lines, lists and tables.
- `jobs.py` sorts jobs and builds their rows.
- `overview.py` fits the jobs, the machines and recent events on one screen.
- `machine.py` describes one machine.
- `offers.py` builds the columns about each machine's memory, GPUs and tags.
- `links.py` describes how other machines are reached, or why they are not.
- `progress.py` shows a running job's progress bars and its tasks' output.
- `verify.py` describes how a job's results were verified.
- `ready.py` announces a peer that has started.
- `peer_log.py` rate-limits the log of the peer, the daemon that `grid join` runs.
"""
