"""Lets a job work in its submitter's own folder, which several machines share, as over NFS.

The problem. An ordinary job works on copies, and only the files of the run that counts are kept.
A task may therefore run twice at once, and so may the script after a network split. A job with
`--in-place` writes straight into the user's folder, where two runs of a task would write the same
files. A machine that has lost contact with the grid may still reach the file server, so nobody can
ask it to stop, and nobody can tell whether it has.

The approach. The folder itself is the one thing that all those machines can reach, so they agree
through it. The submitter's peer creates a *marker* in it, which is a subfolder named after the job.
Before a machine starts any of the job's processes, it puts a *folder lease* into the marker, which
is an empty file. It renews the lease every second, and removes it when its processes are dead. A
machine that has not renewed it for `lease.LEASE_S` kills its processes. The leader can *revoke* a
lease by putting a second file beside it, after which no renewal succeeds.

The invariant. A machine runs the job's processes only while its lease exists and has not expired.
The leader starts the script, or repeats a lost task, only when each other lease belongs to a
helper that has just listed its tasks (see `grid.scheduler.tasks.fence`).

An example. B runs task 7, and loses its connection to the leader A. A revokes B's lease. If B
still reaches the file server, it sees that within a second, kills the task and removes the lease.
Otherwise its lease expires, and A removes it a little later. Only then does A queue task 7 again.

- `marker.py` finds out whether this machine has the very same folder, and works on the marker.
- `lease.py` holds this machine's lease.
"""
