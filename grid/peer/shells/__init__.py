"""Connects `grid shell` and `grid forward` to a process in a job's sandbox, on any machine.

    grid shell ── its peer ══ stream ══ the job's host ── shell server ── bash
    a browser ─── its peer ══ stream ══ the job's host ── shell server ── a port on localhost

The *host* is the machine that runs the job's script, or the chosen task. The peers only copy bytes,
which `grid.transport.streams` carries between them, and `grid.worker.child.shell` serves.

- `locating.py` runs on the job's leader, which says where the host is.
- `hosting.py` runs on the host, which decides who gets in.
- `entering.py` runs on the user's machine, and handles the two commands.
- `installing.py` runs on the host, which installs the packages of `grid shell JOB --with`.
- `copying.py` copies the bytes.
"""
