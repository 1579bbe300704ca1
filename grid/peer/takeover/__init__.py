"""Makes sure that a job is led by a machine that can run it, and that another could take over.

Storing a replica of a job's log doesn't prove that a machine can run the job. It may lack the job's
Python version, for example.

- `replicated_run.py` runs a job on its leader, and hands the job over if it can't start there. Read
  it first.
- `successors.py` searches for another machine that can start the job.
- `readiness.py` finds out whether this machine can start a job, by trying.
- `detach_wait.py` and `standby.py` are the two waits of `grid submit -d`: first for copies of the
  job's files, and then for a machine that is ready to take over.
"""
