"""The code that runs inside a job's processes, next to the user's own code.

A job has one driver process, which runs its script, and worker processes, which run its tasks. The
peer starts one fork server for each job. That process imports the common modules once, and then
forks the driver and the workers. These processes use the job's Python environment, so this code
must not need any third-party packages except msgspec and cloudpickle.

Starting a process:

- `bootstrap.py` is the fork server's entry point, and sets up imports.
- `fork_server.py` forks and kills processes, following the messages in `orders.py`.
- `start.py` sets up each new process, which then runs `driver.py` or `worker.py`.
- `import_path.py` puts the folders of the user's own code on `sys.path`.
- `early_imports.py` imports the script's packages in a worker that has no task yet.
- `unread_stdin.py` fails a job that reads its stdin, although its user's pipe was not sent.
- `lending.py` lends the peer's packages to the Pythons of a shell or a command.
- `programs.py` gives a job's commands the programs of the user's Python environment.
- `in_place.py` keeps a shared folder's files up to date for a job with `--in-place`.
- `notebook.py` runs a notebook in the driver. Only such a job imports it, and has its packages.
- `network_use.py` warns of a use of the network that a sandbox would block.
- `placeholders/` lets the fork server stop a process that reads a file which was not sent.
- `stacks.py` lets the peer ask where the process's threads are.
- `program/` brings the guards and the stacks of a script into a Python program that is a command.

Running tasks in a worker:

- `tasks.py` is the loop over tasks, and `loading.py` unpickles their functions and arguments.
- `results.py` reports results and failures, and `prints.py` captures output.
- `error_text.py` formats a failure's message and traceback.
- `task_warnings.py` collects a task's warnings for a caller that intercepts them.
- `kept_caches.py` keeps the results of cached functions from one task function to the next.
- `stopwatch.py` times single tasks for the trace, and `argument_text.py` describes their arguments.
- `checkpoints.py` saves and restores a task's checkpoints, with its files and output.
- `seeding.py` seeds random number generators.
- `tidy.py` undoes a task's changes to the process, and `open_files.py` flushes the task's files.
- `separate.py` and `probe.py` are used only by jobs that run with `--verify`.
"""
