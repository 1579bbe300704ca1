"""The answers that the peer gives to commands, as msgspec structs.

The peer is the grid's daemon on each machine. It builds these structs, and sends each as a map from
its field names to its values. The command line reads them with `Client.ask`, and prints many of
them for `--json`. Users' programs rely on that output, so a field may be added, but never removed,
renamed or given another type.

- A field's docstring is the meaning of its key in `docs/reference/json.md`, which is generated.
- A field whose value is `UNSET` is left out. A field whose value is None is null.
- The running peer may be older than the command, so a field that some release lacks has a default.
  `--json` prints the map as it arrived, and therefore never shows such a default.
- Unknown keys are ignored, because a later release may have added them.
- Peers also send each other the answers about jobs, and store them. The limits in those types are
  checked whenever one is read (`grid.protocol.answers`).

Defining a struct takes time, so import only the module that you need, and none of them from code
that `import grid` loads.

- `values.py` has the types of numbers, ids and names that the other modules share.
- `jobs.py` describes a job, lists jobs, and says why tasks wait. A stage is the set of tasks of one
  `map` or of one submitted function, and a job's leader is the peer that runs its script.
- `following.py` has the events of a running job, its outcome and its output files.
- `machines.py` describes a machine, and has the settings and checks of this one.
- `status.py` has the answer for `grid status`.
- `members.py` has invites, admissions and revocations.
- `usage.py` has the hours that owners have given and used.
- `watching.py` has the answers for `grid ui`, `grid stack` and `grid tasks`.
- `files.py` has the report of `grid fsck`.
"""
