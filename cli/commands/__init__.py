"""The commands of the program `grid`. `cli.main.COMMANDS` maps each name to its function.

Typer builds a command's options from its function's signature, and shows the function's docstring
to users as help. `submit` and `join` have so many options that they declare them as the fields of a
record instead (see `cli.options.collected_in`).

- Machines: `join.py`, `members.py` (invite, revoke, leave), `admit.py`, `keys.py`, `trust.py`,
  `status.py` and `doctor.py`.
- Sharing machines: `sharing/` (set, usage).
- Jobs: `submit.py`, `run.py`, `jobs.py` (jobs, show, cancel, explain), `results.py` (logs, wait,
  result) and `forget.py`.
- SQL: `sql.py`, `sql_views.py`, `secrets.py`, and their helper `sql_tables.py`.
- The shared file system, grid://: `fs.py` (ls, mv, rm, fsck) and `fs_transfer.py` (put, get, cat).
"""
