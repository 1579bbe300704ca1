"""Names the optional parts of the protocol between peers that this release understands.

The machines of a grid are upgraded at different times. Each peer therefore lists its features when
it connects (in `Hello.features`). If a message belongs to a feature, it is sent only to peers that
list this feature. A release that predates `Hello.features` ignores that field, and counts as having
no features. Peers ignore names that they don't know, so a new feature needs only a constant in this
file and an entry in `ABILITIES`.
"""

from typing import Annotated, Final, TypeAlias

import msgspec

PREPARE: Final = "prepare"
"""The peer answers the message `Prepare`, which asks it to install a job's packages in advance. If
the peer can't start the script of a job that it leads, it hands the job to another peer.
"""

NEEDS: Final = "needs"
"""The peer understands the message `Needs` and the log event `Needed`, which list the features that
a job uses. See `grid.protocol.gossip.needs`.
"""

FORGET: Final = "forget"
"""The peer answers `Ask` messages with the methods "forget" and "fetched", which serve to remove
ended jobs. See `grid.peer.kept.owner_requests`.
"""

FORMAT_1: Final = "format-1"
"""The peer can read job descriptions that were signed by the first release (Git commit 19180a6).
See `JobSpec.from_earlier_layout`.
"""

PATHS: Final = "paths"
"""The peer can be reached through a relay, and takes DHT datagrams over its connections. See
`grid.transport.paths`.
"""

GPUS: Final = "gpus"
"""The peer counts GPUs, and understands the field `gpus` of a job and of a stage's options."""

COMMANDS: Final = "commands"
"""The peer can run a job of shell commands (see `grid.api.commands`). The `argv` in the spec of
such a job lists the programs that a machine must have in order to take part.
"""

COMMAND_OPTIONS: Final = "command-options"
"""The peer reads plans that limit how many commands run at once, or that give a command its own
variables or files for its output. See `grid.api.commands.plan`.
"""

SLURM_SIGNAL: Final = "slurm-signal"
"""The peer reads plans in which a Slurm script gets a signal before its time limit."""

DESCRIBE: Final = "describe"
"""The peer answers the message `Describe`. See `grid.peer.members.inventory`."""

REST: Final = "rest"
"""The peer understands the message `Resting`. See `grid.peer.rest`."""

USAGE: Final = "usage"
"""The peer counts the work that it does, and answers `UsageWanted` and `KeepUsage`."""

WHEELS: Final = "wheels"
"""The peer installs the wheels that travel with a job (see `JobSpec.wheels`)."""

COMPILED: Final = "compiled"
"""The peer's workers apply a script's changes to its compiled modules and to the prototypes of
ctypes functions. See `grid.api.settings.prototypes`.
"""

SUPPLY: Final = "supply"
"""The peer answers the message `WheelsWanted`. See `grid.peer.wheels`."""

IMPORT_PATH: Final = "import-path"
"""The peer's processes import from the folders that a job's tarball names, and can run a module as
`python -m` does. See `grid.worker.child.import_path`.
"""

SETUP: Final = "setup"
"""The peer's workers call the functions that a script has passed to `grid.setup`."""

MODELS: Final = "models"
"""The peer presents a job's models as a Hugging Face cache. See `grid.worker.model_cache`."""

TABLES: Final = "tables"
"""The peer's workers read files and queries by the rules of release 0.6, and know the tasks that
`grid.sql` has submitted since then.
"""

LIBRARIES: Final = "libraries"
"""The peer's workers apply a script's `dask.config` and joblib's `inner_max_num_threads`."""

TRACE: Final = "trace"
"""The peer records what it does for a job, and tells what it is doing. See `grid.peer.watching`."""

TASK_CHECKPOINTS: Final = "task-checkpoints"
"""The peer stores the checkpoints of tasks, and its workers resume from them."""

ACTORS: Final = "actors"
"""The peer runs actors and their callers, and understands the log's events about them."""

FUTURES: Final = "futures"
"""The peer runs calls that have futures as arguments. See `grid.api.stages.dependents`."""

PACKS: Final = "packs"
"""The peer understands files in `grid://` that are parts of a blob. See `grid.filesystem.table`."""

REUSE: Final = "reuse"
"""The peer can lead a job that takes an earlier job's results (see `JobSpec.reuse`)."""

HISTORY: Final = "history"
"""The peer keeps and replays a log whose finished work has moved into blobs. Only a job's replicas
need this feature, and peers without it can still run the job's tasks.
"""

DETACH: Final = "detach"
"""In a group of two, the peer continues at once when the machine that the log names as detached
falls silent. See `grid.replication.absence`.
"""

OUTPUTS: Final = "outputs"
"""The peer reads results whose large files are blobs on other machines, and keeps such output files
even if it is not a replica of the job. See `grid.scheduler.output.output_files`.
"""

WARNINGS: Final = "warnings"
"""The peer's workers return the warnings of tasks. See `grid.api.settings.warning_hooks`."""

HUBS: Final = "hubs"
"""The peer sends and passes on combined messages. See `grid.peer.jobs.hubs`."""

CONDA: Final = "conda"
"""The peer installs the conda packages in a job's lock. See `grid.worker.processes.conda`."""

LONE_FAILURES: Final = "lone-failures"
"""The peer understands the message `LoneFailure`. See `grid.replication.minority`."""

KEEPING: Final = "keeping"
"""The peer repairs the copies of ended jobs, and passes on their removal. See
`grid.peer.kept`.
"""

IN_PLACE: Final = "in-place"
"""The peer runs jobs in a folder that the machines share. See `grid.worker.in_place`."""

AFTER: Final = "after"
"""The peer lets a job wait for earlier jobs, and gives it their files. See `grid.peer.steps`."""

SQL_GUARDS: Final = "sql-guards"
"""The peer's workers avoid the wrong answers that DataFusion gave under release 0.9. See
`grid.data.sql.language.barriers`.
"""

ABILITIES: Final[dict[str, str]] = {
    PREPARE: "prepare a job's packages ahead of a takeover",
    FORGET: "remove a job when its owner types `grid forget`",
    NEEDS: "take part in jobs that need newer features",
    FORMAT_1: "run jobs that were started by the first release (Git commit 19180a6)",
    REST: "tell which machines are resting or about to leave",
    PATHS: "be reached through a relay, or act as one",
    COMMANDS: "run shell commands",
    GPUS: "take part in jobs that ask for a number of GPUs",
    DESCRIBE: "describe its resources",
    USAGE: "count its hours for `grid usage`",
    WHEELS: "install packages that travel with a job",
    COMPILED: "pass the settings of compiled code on to tasks",
    SUPPLY: "share packages with machines that have no index",
    IMPORT_PATH: "run a module with -m, or code that lies outside the script's folder",
    SETUP: "run jobs that call `grid.setup`",
    MODELS: "load models that travel with a job",
    TABLES: "run SQL queries that were submitted with release 0.6 or later",
    LIBRARIES: "pass Dask's settings and joblib's limit on threads on to tasks",
    TRACE: "show its load, or record what it does for a job",
    TASK_CHECKPOINTS: "run tasks that call `grid.checkpoint`",
    ACTORS: "take part in jobs that have actors",
    PACKS: "store or list folders of many small files in grid://",
    REUSE: "take part in jobs that were submitted with --reuse",
    FUTURES: "take part in jobs that pass futures as arguments",
    HISTORY: "keep the log of a job that has made very many calls",
    DETACH: "continue a job without delay when the only other machine is switched off",
    OUTPUTS: "take part in jobs whose large output files stay where they were written",
    WARNINGS: "pass the warnings of tasks to a script that records or shows them itself",
    HUBS: "combine its messages to a job's leader with those of other machines",
    CONDA: "install conda packages",
    COMMAND_OPTIONS: "run Slurm scripts, or limit how many commands run at once",
    LONE_FAILURES: "tell a job's failure from that of a machine that was cut off",
    KEEPING: "repair or hand over the output files of ended jobs",
    SLURM_SIGNAL: "run Slurm scripts that have --signal",
    IN_PLACE: "take part in jobs that were submitted with --in-place",
    AFTER: "take part in jobs that wait for other jobs",
    SQL_GUARDS: "run SQL queries that were submitted with release 0.10 or later",
}
"""Each feature of this release, with a phrase that completes "this machine can't ..." in messages.
In a takeover, another machine starts to run a job's script, for example after a crash.
"""

SUPPORTED: Final = tuple(ABILITIES)

NEEDS_MAX: Final = 64
"""The maximum number of features that one job may need. This is far more than exist."""
Names: TypeAlias = Annotated[
    tuple[Annotated[str, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=NEEDS_MAX)
]
"""The features that a job needs, as they are sent and stored."""
