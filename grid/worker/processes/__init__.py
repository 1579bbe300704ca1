"""Installs a job's packages, and starts, monitors and kills the job's processes.

This code runs in the peer. A job's processes are its workers, which run tasks, and its driver,
which runs the script. The code inside them is in `grid.worker.child`. Start reading at `pool.py`.

- `pool.py` owns all of these processes.
- `fork_server.py` controls the process that forks a job's workers and driver. `spares.py` starts
  such forking processes in advance.
- `process.py` represents one process, and `channel.py` exchanges messages with it.
  `stacks.py` reads where its threads are.
- `placeholder_folders.py` shares the placeholders of a large project among processes and jobs.
- `sandbox_spec.py` describes one job's sandbox, and `watch.py` enforces its resource limits.
- `environment.py` builds and caches Python environments. `installer.py` installs untrusted packages
  into them. Both modules run uv, the package manager, through `tools.py` and
  `uv_command.py`.
- `wheels.py` decides which packages come from wheels that travel with the job, and `indexes.py`
  finds this machine's package indexes. `uv_settings.py` selects the settings that apply to uv.
- `namesakes.py` checks that a package from the index is the one that the job's owner has.
- `shared_files.py` keeps one copy of each file that several environments have in common.
- `conda/` adds a job's conda packages to its environment.
- `members.py` defines how packages come from other members if the index fails.
- `low_priority.py` makes workers and installers yield to the user of the machine.
- `bytecode.py` precompiles the modules that every job imports, and `package_bytecode.py` a job's
  packages.
- `installation.py` detects that peergrid was reinstalled while the peer was running.
"""
