"""The public API, and most of the code that runs in users' scripts and tasks.

The peer is the grid's daemon on this machine, and this package talks to it with the messages in
`grid.ipc.wire`. Calls are sent in stages. A stage holds the tasks of one `map`, or of the submitted
calls of one function. Large data travels in blobs, which are immutable files named by the hash of
their content. A job's leader is the peer that runs its script and hands out its tasks. The package
runs in users' environments, so it imports only the standard library, msgspec, cloudpickle and
platformdirs. Start with `calls.py`.

The modules behind the public names:

- `calls.py` has `map`, `submit`, `options`, `put` and `slots`, and `executor.py` has `Executor`.
- `files.py`, `storing.py` and `scratch.py` handle input, stored and temporary files.
- `refs.py` has `Ref`, and `ref_cache.py` caches the object that each `Ref` stands for.
- `checkpoints.py` has `resume` and `checkpoint`, and `connect.py` has `connect`.
- `setup.py` has `setup`.
- `context.py` has `context` and `output`, and `errors.py` has the exceptions.

Internal parts:

- `session/` holds the process's connection to its job.
- `stages/` batches calls and collects their results, and `channel/` exchanges the messages.
- `actors/` makes actors, calls them, and runs them in their workers.
- `as_is/` runs the standard pools of an unedited program on the grid.
- `pool_hints.py` suggests `--as-is` if a process pool leaves machines idle.
- `reuse/` decides which calls can take an earlier job's results.
- `pickling/` turns functions and data into bytes.
- `settings/` and `folders/` give a task the same process settings and files as its caller.
- `analysis/` inspects the user's functions, for example to find out what they capture.
- `remote_files/` reads and writes files whose contents the peer holds.
- `commands/` is the script and the task of a batch job, which runs shell commands.
- `patches.py` is the registry of the library functions that the grid wraps.
- `call_types.py` names the types of a call's function, arguments, results and deadline.
- `awaiting.py` makes futures awaitable.
- `bounded_buffer.py` stops a pickle that grows too large.
- `cache_names.py` recognizes the user's caches by their names.
- `module_lookup.py` answers questions about modules without importing them.
- `extension.py` declares the internal names that `grid.data` may use besides the public API.
"""
