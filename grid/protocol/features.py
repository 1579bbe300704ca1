"""Names the optional parts of the protocol between peers that this release understands.

The machines of a grid are upgraded at different times. Each peer therefore lists its features when
it connects (in `Hello.features`). If a message belongs to a feature, it is sent only to peers that
list this feature. A release that predates `Hello.features` ignores that field, and counts as having
no features. Peers ignore names that they don't know, so a new feature needs only a constant in this
file and an entry in `SUPPORTED`.

A job that this release submits or runs is kept off machines without the feature `MINIMUM_VERSION`.
Code that talks only to a job's helpers and replicas can therefore rely on every feature of release
0.10.0. Older machines are still members, and may lead their own jobs.
"""

from typing import Annotated, Final, TypeAlias

import msgspec

from grid.protocol.traits import Trait

# ---- features that a member, or the leader of an older job, may lack ----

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
"""The peer can read job descriptions that were signed by the first release (early 0.1.0).
See `JobSpec.from_earlier_layout`.
"""

PATHS: Final = "paths"
"""The peer can be reached through a relay, and takes DHT datagrams over its connections. See
`grid.transport.paths`.
"""

DESCRIBE: Final = "describe"
"""The peer answers the message `Describe`. See `grid.peer.members.inventory`."""

REST: Final = "rest"
"""The peer understands the message `Resting`. See `grid.peer.rest`."""

USAGE: Final = "usage"
"""The peer counts the work that it does, and answers `UsageWanted` and `KeepUsage`."""

SUPPLY: Final = "supply"
"""The peer answers the message `WheelsWanted`. See `grid.peer.wheels`."""

TRACE: Final = "trace"
"""The peer records what it does for a job, and tells what it is doing. See `grid.peer.watching`."""

TASK_CHECKPOINTS: Final = "task-checkpoints"
"""The peer stores the checkpoints of tasks, and its workers resume from them."""

PACKS: Final = "packs"
"""The peer understands files in `grid://` that are parts of a blob. See `grid.filesystem.table`."""

HUBS: Final = "hubs"
"""The peer sends and passes on combined messages. See `grid.peer.jobs.hubs`."""

MINORITY_FAILURES: Final = "lone-failures"
"""The peer understands the message `LoneFailure`. See `grid.replication.minority`."""

KEEPING: Final = "keeping"
"""The peer repairs the copies of ended jobs, and passes on their removal. See `grid.peer.kept`."""

SILENT_SHARES: Final = "silent-shares"
"""The peer answers the message `SharesWanted`. See `grid.peer.jobs.file_servers`."""

DORMANT: Final = "dormant"
"""The peer closes a queued job's replica when its leader asks. See `grid.replication.dormant`."""

QUEUE: Final = "queue"
"""The peer answers `Reserve`, and obeys a job's `Placement`. See `grid.peer.queue`."""

MODULE_OBJECTS: Final = "module-objects"
"""The peer's workers update the objects in a job's modules in place. A script asks for this feature
when it has changed such an object, and a leader of 0.12.0 warns of a helper without it.
"""

MODULE_DIFFS: Final = "module-diffs"
"""The peer's workers apply diffs to a job's modules, so all objects there keep their identity. No
job needs this feature, but one that asks for `MODULE_OBJECTS` gets a warning about a helper without
it.
"""

ORDERLY: Final = "orderly"
"""The peer understands the messages `Capacity` and `StopCommands`, and the question "start". It
lists running commands in `Claims`, charges their lost runs to no retry, and asks and answers
`wire.MayRetry`. No job needs this feature.
"""

INSIST: Final = "insist"
"""The peer understands the message `Insist`. No job needs this feature."""

DISK: Final = "disk"
"""The peer answers the message `DiskWanted`. See `grid.peer.commands.disk`."""

LINKS: Final = "links"
"""The peer creates the links in a job's tarball. No job needs this feature, but one with links
prefers the machines that have it. See `grid.packing.shared_links`.
"""

PYTHON_315: Final = "python-3.15"
"""The peer can run scripts and tasks on Python 3.15."""

MINIMUM_VERSION: Final = KEEPING
"""Every job lists this among its *needs*, the features that a machine must have to take part. That
keeps the job off releases before 0.10.0, which was the first with `KEEPING`. An existing name is
reused because 0.10.0 doesn't list a new one, and would be excluded too.
"""

# ---- features whose names among a job's needs also say what the job does ----

GPUS: Final = "gpus"
"""A call of the job asks for GPUs."""

GPU_MEMORY: Final = "gpu-memory"
"""The job has `--gpu-memory`, whose tag its leader must understand. See `grid.ipc.gpu_memory`."""

HISTORY: Final = "history"
"""The finished work in the job's log has moved into blobs. Only a job's replicas need this feature,
and peers without it can still run the job's tasks.
"""

LATE_INPUTS: Final = "late-inputs"
"""The job reads its list, its stdin or its program when it starts, or it is a retry in place. See
`grid.packing.commands.late` and `grid.peer.reuse.retries`.
"""

NOTEBOOKS: Final = "notebooks"
"""The job's script is a notebook. See `grid.worker.child.notebook`."""

GRACE: Final = "grace"
"""The job's programs get more than 30 s between SIGTERM and SIGKILL. See `grid.worker.stopping`."""

WRITES_TABLES: Final = "writes-tables"
"""The job writes a query's result as a table. See `grid.data.sql.writing`."""

SUPPORTED: Final = (
    *(PREPARE, NEEDS, FORGET, FORMAT_1, PATHS, DESCRIBE, REST, USAGE, SUPPLY, TRACE, PACKS, HUBS),
    *(TASK_CHECKPOINTS, MINORITY_FAILURES, KEEPING, SILENT_SHARES, DORMANT, QUEUE, PYTHON_315),
    *(GPUS, HISTORY, LATE_INPUTS, NOTEBOOKS, MODULE_OBJECTS, MODULE_DIFFS, ORDERLY, GPU_MEMORY),
    *(GRACE, INSIST, LINKS, DISK, WRITES_TABLES),
    *map(str, Trait),
    # The jobs and the peers of earlier releases still ask for these.
    *("after", "command-options", "compiled", "conda", "detach", "import-path", "in-place"),
    *("libraries", "reuse", "setup", "slurm-signal", "sql-guards", "warnings", "wheels"),
)

NEEDS_MAX: Final = 64
"""The maximum number of features that one job may need. This is far more than exist."""
Names: TypeAlias = Annotated[
    tuple[Annotated[str, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=NEEDS_MAX)
]
"""The features that a job needs, as they are sent and stored."""
