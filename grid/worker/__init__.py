"""Runs tasks on this machine, and gets more tasks from other machines.

A task is one function call of a job. Apart from `child/` and the sandbox's launcher, this code runs
in the peer, the daemon on each machine. It runs tasks in the same way whether this peer or another
one leads the job. Start reading at `runner.py`.

A job's *leader* is the peer that runs its script. A *stage* is the set of tasks of one `map`, or
the submitted calls of one function. A *blob* is a file that is named by the hash of its content.

- `workspace.py` holds a job's folder, packages and processes, and `workspace_builder.py` prepares
  them. `tarball.py` unpacks the job's code, and `private_sqlglot.py` fetches the SQL parser.
- `tenancy.py` keeps a workspace open when the leader's term ends.
- `in_place/` lets a job work in the user's own folder, which the machines share.
- `job_tmpdir.py` gives a job without a sandbox its own `$TMPDIR`.
- `model_cache.py` presents the job's models as a Hugging Face cache.
- `git/` lets a job ask Git for its commit.
- `runner.py` gives one job's queued tasks to its worker processes.
- `stopping.py` stops running commands in order.
- `recall.py` takes tasks back from a worker that is busy with a slow one.
- `room.py` holds tasks back while the disk has no room for their output files.
- `throttle.py` runs fewer tasks at once if they don't fit into memory together.
- `supervisor.py` starts those workers and handles their results and deaths. `worker_handle.py`
  holds the state of one worker.
- `slots.py` shares the machine's capacity between owners and jobs, by the rules in `sharing/`.
- `gpu_devices.py` finds the GPUs that the machine offers, and tells each process its own.
- `gpu_trials.py` tries those GPUs for `grid doctor --gpu`.
- `thread_limits.py` tells a command's or a queued script's libraries how many cores it has.
- `task_queue.py` is a job's queue, and `pace.py` decides how many tasks a worker gets at once.
- `segment_store.py`, `segments.py` and `fetches.py` hold and download the tasks' functions and
  arguments.
- `scheduler_link.py` is the interface through which results reach the job's scheduler.
- `checkpoints.py` carries tasks' checkpoints to the job's leader, and fetches them back.
- `result_hashes.py` hashes each task's result for jobs that run with `--verify`.
- `tracing.py` records in the job's trace what the workers do.
- `shell_calls.py` serves the calls from a shell, and `idle_shell.py` ends an unused shell.
- `stealing/` gets tasks from other peers and sends the results back.
- `processes/` installs packages, and starts and monitors processes.
- `sandbox/` isolates those processes from the rest of the machine.
- `child/` is the code that runs inside those processes. `child/placeholders/` stops one that reads
  a file which was not sent.
"""
