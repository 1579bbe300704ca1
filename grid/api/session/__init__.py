"""The state of one process that uses the grid, from its first call to its exit.

That state is a `Session`. The process may be a driver, which runs a job's script, or a worker,
which runs the job's tasks. Start with `session.py`.

- `session.py` connects the process's calls to its peer.
- `current.py` holds the process's one session, and starts it on first use.
- `launch.py` starts a private one-machine grid for a plain `python job.py`.
- `in_process.py` is a session that runs tasks in the script's own process, for debugging.
- `function_table.py` sends each function to the peer once.
- `identity.py` describes a function for a replay in which the script's files or variables differ.
- `process_state.py` carries the caller's state, such as its environment variables, to workers.
- `added_classes.py` carries the classes that libraries have made for the script's subclasses.
- `setups.py` records the functions passed to `grid.setup`, and calls them in workers.
- `attempts.py` holds the checkpoints of the running task.
- `call_counts.py` numbers a caller's calls, so that actors can recognise a rerun.
- `interruptions.py` ends a worker in which a signal has interrupted a system call.
- `refusals.py` reports the calls that the grid has rejected, if the script ignores their errors.
- `seeds.py` derives the random seed of each task.
- `task_output.py` writes the stdout of tasks when their results are read.
- `callers.py` shows the output of tasks in the notebook cell that started them.
- `shutdown.py` waits for unfinished calls when the process exits.
"""
