"""Makes sure that a job's leader can run the job, and that another machine could take over.

The leader is the machine that runs the job's script. Other machines store replicas of the job's
log, and one of them is elected if the leader dies. But storing a replica doesn't prove that a
machine can run the job. The machine may lack the job's Python version, for example.

- `replicated_run.py` runs a job on its leader. Read this file first.
- `leader_log.py` writes to the job's log while no script runs, and passes the leadership on.
- `machine_wait.py` holds a job that can't start on its leader, and hands it over.
- `minority_failures.py` decides whether a failure without most replicas is final.
- `orderly_stop.py` gives the job's programs SIGTERM, and time to save, before they are ended.
- `attempts.py` tells the user each time that the script starts again.
- `successors.py` searches for another machine that can start the job.
- `readiness.py` finds out whether this machine can start a job, by trying.
- `kept_scripts.py` keeps a script without calls running through an election.
- `late_claims.py` waits for slow machines that may still be running long tasks.
- `older_replicas.py` takes the older machines out of a job of an earlier release.
- `in_place.py` takes over the folder of a job that works in place.
- `input_copies.py` has the job's code and input files copied to other machines.
- `detach_wait.py` makes `grid submit -d` wait until the job's files have been copied. `standby.py`
  then makes it wait until another machine is ready to take over.
"""
