"""The messages and formats that the peer shares with users' processes and the command line.

The peer is the daemon on each machine, and a job's leader is the peer that runs its script. A stage
holds the tasks of one `map`, or of the submitted calls of one function. A blob is an immutable file
that is named by the hash of its content. Users' processes import this package, so it must load
quickly and use no third-party package that could conflict with the users' own packages.

Communication:

- `wire.py` defines the messages between the peer and the processes that run a script or its tasks.
- `control_client.py` defines the requests that commands send to the peer, and sends them.
- `answers/` has the types of the peer's answers to those requests.
- `release.py` handles a command and a running peer that have different versions.
- `frames.py` splits a byte stream into messages, and `channel.py` sends them over a socket.
- `file_requests.py` defines the requests to `grid://`, the file system that the grid's machines
  share.
- `shared_memory.py` passes large arguments without sending them through the socket.

Formats:

- `segment_format.py` defines the byte layout of a batch of pickled arguments or results.
- `segment_hints.py` records how an earlier run of a script divided its tasks into such batches.
- `file_use.py` records which of the script's files a result depends on.
- `ranges.py` stores sets of task numbers as ranges.
- `patterns.py` names and finds a job's input files.
- `project_listing.py` describes the files that were not sent, and each folder's order.
- `unsent_facts.py` defines what it says of the paths that have no placeholder.
- `sweeps.py` recognizes the jobs of a sweep, and names the folder for each one's files.
- `advice.py` decides which paths no message may suggest sharing or sending.
- `script_header.py` reads a script's `# /// script` comment. `units.py` parses sizes and durations.
- `reuse/book.py` describes an earlier job to one that reuses its results.
- `watching/task_notes.py` makes the note that names a task in its error.
- `verification.py` holds the modes and flags of `--verify`.

Other shared code:

- `ambient.py` recognizes the environment variables that describe a machine, and not a job.
- `attempts.py` names why a program's attempt has ended, and decides whether another follows.
- `blame.py` recognizes a failure that a program wouldn't have had at home.
- `decoding.py` turns bytes of an unknown encoding into text.
- `errors.py` has the base class of errors that are reported to users.
- `phrases.py` formats lists, counts, sizes, durations and progress for a message.
- `gpu_memory.py` expresses amounts of GPU memory as tags.
- `secrets.py` lists the secrets that are stored on this machine.
- `masking.py` masks the secrets from `--env` in errors and in stderr.
- `thread_variables.py` names the variables that limit the threads of numerical libraries.
- `sql_parser.py` names the tested version of sqlglot.
- `mentions.py` finds the files whose paths occur in a text.
- `placeholder_layout.py` creates the placeholders for a job's unsent files.
- `temporary.py` creates temporary folders, and `umask.py` carries a user's umask into a job.
"""
