"""The timeouts and size limits for running jobs, each with its reason.

Queues, tables and messages can grow because of other peers, users' scripts or long runs. Each
queue, table and message therefore needs a limit. Each name includes its unit. The descriptions use
these terms:

- A *helper* is a peer other than the leader that runs a job's tasks, in *worker* processes.
- A *thief* is a peer that asks for tasks, and its *victim* is the peer that it asks. The victim
  hands tasks over in a message called a *grant*.
- A *segment* holds the pickled arguments or results of consecutive tasks.
- A *slot* is a peer's capacity to run one task, by default one core.
"""

from typing import Final

from grid.ipc.units import STOP_S as STOP_S

# ---- time ----

HEARTBEAT_S: Final = 0.5
"""The interval between a helper's heartbeats to the leader, which list the helper's tasks."""
STARTS_PER_S: Final = 1.0
STARTS_BURST: Final = 12
"""The rate at which the start of a task may cause an early heartbeat, or an early write to the log.
Further starts are reported with the next regular heartbeat, so short tasks are not slowed down.
"""
CLAIM_MISSED_MAX: Final = 2
"""A task is queued again if no helper's heartbeat has listed it for this many intervals. One
interval would be too short, because the task may be on its way from one peer to another.
"""
LEASE_S: Final = 3.0
"""The length of a helper's lease. A helper that sends no heartbeat for this long loses its tasks,
even if it is still connected.
"""
CLAIMANTS_MAX: Final = 32
"""With up to this many helpers, the heartbeat interval stays at `HEARTBEAT_S`. With more helpers,
the interval is doubled as often as needed to keep the leader's load from growing. Leases grow in
proportion to the interval, but a broken connection is still noticed at once.
"""
LEASE_HEARTBEATS: Final = 6
"""The length of a lease in heartbeat intervals, if the interval differs from `HEARTBEAT_S`."""
GRAIN_S: Final = 0.05
"""A worker gets its tasks in batches, and a batch should take about this long. That is long enough
to make the cost of messages negligible, and short enough that a crash loses little work.
"""
STEAL_LOW_WATER_S: Final = 0.25
"""A thief asks for more tasks when it has less than this much work left for each slot. The next
tasks then arrive before it becomes idle.
"""
STEAL_TIMEOUT_S: Final = 5.0
"""The time that a thief waits for a reply, and a victim for the acknowledgement of a grant."""
STEAL_BACKOFF_S: Final = 0.02
"""The pause after a thief's first unsuccessful request for tasks. Each further one doubles it."""
STEAL_BACKOFF_S_MAX: Final = 1.0
"""The longest such pause, which limits how long a thief takes to find new tasks by itself."""
STEAL_PARKED_S: Final = 0.25
"""A victim may promise to notify a thief of new tasks. The thief then pauses at least this long
between requests to that victim.
"""
THIEVES_PER_S_MAX: Final = 128
"""The number of requests per second that a leader accepts from idle thieves.

If the thieves would send more, the leader asks each of them to slow down. Their combined rate
remains `THIEVES_PER_S_MAX`, so some thief soon finds any new tasks.
"""
REFERRAL_S: Final = 1.0
"""A leader may refer a thief to a helper, which means advising the thief to ask that helper for
tasks. The leader then assumes that the thief has taken some of the helper's tasks. The assumption
lasts this long, or until the helper's next heartbeat.
"""
COMPLETION_DELAY_S: Final = 0.01
"""A helper with queued tasks collects results for at least this long, so that many share a message
and a signature.
"""
WORKER_IDLE_S: Final = 30.0
"""A worker that has been idle for this long ends more readily (see `grid.worker.sharing.idle`)."""
ANNOUNCE_S: Final = 5.0
"""The interval between a leader's announcements of its job. A lost one thus costs only seconds."""
JOB_FORGET_S: Final = 20.0
"""Peers stop asking for a job's tasks when the job has not been announced for this long."""
CONTROL_TIMEOUT_S: Final = 10.0
"""The timeout for asking a job's leader about the job."""
POLL_S_MAX: Final = 20.0
"""A request for a job's new output waits at most this long. The request must then be repeated."""
WORKER_EXIT_S: Final = 1.0
"""The time that a worker gets to exit after it has closed its socket. Killing the worker sooner
would hide its real exit status.
"""
WORKER_RESTART_S: Final = 0.2
"""The pause before a worker that failed to start is tried again. Memory may be briefly short."""
RESEND_S: Final = 5.0
"""A helper sends results again if the leader has not acknowledged them within this time."""

# ---- tasks ----

TASKS_MAX: Final = 1 << 40
"""The limit on one stage's tasks. No job can reach it, and it is far below msgpack's maximum."""
FINISHED_STAGES_KEPT: Final = 1_000
"""A leader keeps this many of a job's latest finished stages without failures, and as many with
failures, so that `grid show` can list them. Each takes about 3 KiB.
"""
LOOPS_MAX: Final = 256
"""Checkpoints are saved for at most this many loops of one script. A loop is a call of
`grid.resume`. The limit exists because the last checkpoint of each loop stays in the job's log.
"""
CHECKPOINT_BLOBS_MAX: Final = 12_000
"""The limit on the blobs that one checkpoint refers to, since the list must fit one log entry."""
WORKERS_BLOCKED_MAX: Final = 256
"""A task may make grid calls and wait for their results. At most this many workers of one peer are
allowed to wait at once. The limit is needed because each waiting worker is a process.
"""
GRAIN_TASKS_MAX: Final = 1 << 17
"""The maximum number of tasks that a worker gets at once, however short they are. This limits the
number of tasks that run again when a worker dies.
"""
BUNDLES_AHEAD: Final = 2
"""If tasks are short, a worker holds this many batches, so that it never waits for the next."""

# ---- memory ----

SEGMENT_INLINE_BYTES: Final = 64 << 10
"""The largest segment of arguments that is sent with a grant. A larger one travels as a blob."""
GRANT_BYTES_MAX: Final = 768 << 10
"""The total size of the segments sent with one grant, which must fit into one network frame."""
RESULT_INLINE_BYTES: Final = 64 << 10
"""The largest segment of results that is sent in a message. A larger one travels as a blob."""
COMPLETION_BYTES_MAX: Final = 512 << 10
"""The total size of the results that are sent in one message."""
ARGUMENT_MEMORY_BYTES_MAX: Final = 64 << 20
"""The total size of the arguments that a leader keeps in memory. Further ones go to the disk."""
SHARED_BYTES_MAX: Final = 1 << 30
"""A script passes arguments to the workers on its machine through shared memory, up to this amount.
Further arguments are written to disk.
"""
SHARED_SHARE: Final = 0.125
"""The largest fraction of the machine's available memory that this shared memory may take. It is
computed when the script starts.
"""
RESULT_MEMORY_BYTES_MAX: Final = 64 << 20
"""The total size of the unread results that a leader keeps in memory. Others go to the disk."""
CREDIT_BYTES: Final = 16 << 20
"""The flow control window for results. At most this many bytes of results may be outstanding, which
means sent to a process but not yet confirmed as read.
"""
TASKS_AHEAD_MAX: Final = 1 << 21
"""If a stage has more unfinished tasks than this, the process that creates them must pause."""
ARGUMENT_BYTES_AHEAD_MAX: Final = 4 << 30
"""If the arguments of a stage's unfinished tasks exceed this size, in memory and on disk together,
the process that creates the tasks must pause.
"""
FUNCTION_BYTES_MAX: Final = 64 << 20
"""The largest size of a pickled function, including the values that it refers to."""
OUTPUT_FILES_MAX: Final = 1_000_000
"""The maximum number of output files of a job."""
OUTPUT_NAME_CHARS_MAX: Final = 256_000_000
"""The largest total length of the paths of a job's output files. The leader, and the command that
fetches the files, hold all paths in memory.
"""
LOG_BYTES_MAX: Final = 1 << 30
"""The largest size of a script's stdout, and likewise of its stderr, on the leader's disk."""
FREE_BYTES_MIN: Final = 32 << 20
"""The disk space that a peer keeps free. If less is free, unneeded blobs are deleted, and a job
that writes more output is ended.

The reserve covers two needs. Up to 8 MiB of a job's events may be buffered in memory, and they are
written twice: to the job's log and to its output file. Compacting the log copies another 12 MiB,
which makes 28 MiB in all.
"""
PRINT_BYTES_MAX: Final = 4 << 20
"""A leader keeps this much of the text that tasks print. The oldest text is dropped first."""
PRINT_BYTES_PER_S: Final = 256 << 10
"""A helper forwards its tasks' printed output to the leader at no more than this rate. The excess
is dropped, and only its size is reported.
"""

# ---- tables ----

JOBS_KNOWN_MAX: Final = 512
"""The maximum number of jobs that a peer remembers from announcements. Ended jobs are forgotten
first, and then those that have been silent longest.
"""
NEIGHBOURS: Final = 8
"""The number of peers to which a peer forwards announcements. A random graph of this degree is
almost certainly connected.
"""
WAITING_THIEVES_MAX: Final = 32
"""The maximum number of idle thieves that a victim notifies when it has tasks again. Any further
thieves must keep asking.
"""
SEEKING_MAX: Final = 4_096
"""The maximum number of idle thieves that a leader keeps track of."""
HINTS_MAX: Final = 4
"""A victim that has no tasks suggests at most this many other peers for the thief to ask."""
HOLDERS_MAX: Final = 16
"""The maximum number of peers that a leader remembers as having a copy of one blob."""
HAVE_MAX: Final = 256
"""The maximum number of newly stored blobs that a helper reports in one message."""
HELPER_STAGES_KEPT: Final = 32
"""A helper keeps this many of a job's latest stages even if it has none of their tasks. A grant of
an older stage's tasks brings the stage's declaration and function again.
"""
EXCEPTION_INLINE_BYTES: Final = 384 << 10
"""The largest pickled exception, with its task's files and output, that goes into a message or the
job's log. A larger one travels as a blob.
"""
TEXT_MAX: Final = 64 << 10
"""The longest traceback or error message that is passed on, in characters."""
PREFETCH_SEGMENTS: Final = 8
"""A peer downloads blobs in advance for this many segments at the front of its task queue."""

LAST_SNAPSHOT_S: Final = 3600.0
"""A resumable program's worker may take this long for its last snapshot. It ends much sooner if
the snapshot's copy makes no progress.
"""
