"""Every bound of the job layer, with its reason. Units stand last in the names.

Rule: a queue, table, message or retry that another peer, a user's script or a long run can grow has
its bound here.
"""

from typing import Final

# ---- time ----

HEARTBEAT_S: Final = 0.5
"""How often a peer that holds ranges claims them; a lost peer's work restarts after two."""
CLAIM_MISSED_MAX: Final = 2
"""Heartbeats a range may go unclaimed before it is requeued: one may be in flight as it moves."""
LEASE_S: Final = 3.0
"""A peer whose claims are older than this holds nothing any more, connected or not."""
CLAIMANTS_MAX: Final = 32
"""Helpers of a job whose heartbeats its leader takes each HEARTBEAT_S. With twice as many each
sends half as often, so that a leader's load does not grow with them; leases grow alike, connections
that break are noticed at once all the same."""
LEASE_HEARTBEATS: Final = 6
"""Heartbeats in LEASE_S, at whatever interval they come."""
GRAIN_S: Final = 0.05
"""Work in one bundle for a worker: its messages don't count, and little is lost or waits."""
STEAL_LOW_WATER_S: Final = 0.25
"""A thief asks again when it holds less work than this, which hides the steal's round trip."""
STEAL_TIMEOUT_S: Final = 5.0
"""A victim that doesn't answer is asked again later; a lost grant returns by missed claims."""
STEAL_BACKOFF_S: Final = 0.02
STEAL_BACKOFF_S_MAX: Final = 1.0
"""Between asks that brought nothing. The maximum bounds how late a thief finds work by itself."""
STEAL_PARKED_S: Final = 0.25
"""The least such pause once the victim has promised to poke."""
THIEVES_PER_S_MAX: Final = 128
"""Asks of thieves without work that a leader wants to answer a second: when more are waiting, each
is told to ask less often. One of them finds work as soon as before."""
REFERRAL_S: Final = 1.0
"""How long a holder that was named to thieves counts for less, or until it says what it holds."""
COMPLETION_DELAY_S: Final = 0.01
"""Completions wait this long for company: one message and one signature carry many."""
WORKER_IDLE_S: Final = 30.0
"""A job's idle worker processes are kept this long on a peer that has nothing to do for it."""
ANNOUNCE_S: Final = 5.0
"""How often a leader repeats its announcement, so that a lost message costs only seconds."""
JOB_FORGET_S: Final = 20.0
"""A job of which nothing was heard for this long is no longer asked for work."""
CONTROL_TIMEOUT_S: Final = 10.0
"""For one request about a job to the peer that leads it."""
POLL_S_MAX: Final = 20.0
"""A follower's long poll ends after this time at the latest, and is made again."""
WORKER_EXIT_S: Final = 1.0
"""For a worker that closed its channel to end by itself, with its own exit status."""
WORKER_RESTART_S: Final = 0.2
"""Before the next worker is started after one that could not start: memory may be free again."""
RESEND_S: Final = 5.0
"""Completions that the leader has not acknowledged for so long are sent again."""

# ---- tasks ----

RETRIES_LOST_MAX: Final = 3
"""A task whose worker died this often is given up: it most likely kills its workers."""
TASKS_MAX: Final = 1 << 40
"""Task numbers of a stage; far over what a job can reach, far under what msgpack can't carry."""
STAGES_MAX: Final = 1_000_000
"""Stages of a job between checkpoints, children of tasks included: each costs the leader a KiB."""
LOOPS_MAX: Final = 256
"""Loops of a script whose checkpoints are saved: the last one of each stays in the record."""
CHECKPOINT_BLOBS_MAX: Final = 12_000
"""Blobs that one checkpoint names: its event must fit an entry of the log."""
WORKERS_BLOCKED_MAX: Final = 256
"""Workers of one peer that may wait for children of their tasks: each is a process."""
GRAIN_TASKS_MAX: Final = 1 << 17
"""Tasks in a bundle however short they are: bounds what one lost worker makes run again."""
BUNDLES_AHEAD: Final = 2
"""Bundles a worker has at once while tasks are short, so that it never waits for its peer."""

# ---- memory ----

SEGMENT_INLINE_BYTES: Final = 64 << 10
"""A segment up to this size travels in the grant itself; a larger one is fetched as a blob."""
GRANT_BYTES_MAX: Final = 768 << 10
"""Inline segments of one grant, so that a grant stays under a frame."""
RESULT_INLINE_BYTES: Final = 64 << 10
"""A result up to this size travels in the completion; a larger one is fetched as a blob."""
COMPLETION_BYTES_MAX: Final = 512 << 10
"""Inline results of one completion message."""
ARGUMENT_MEMORY_BYTES_MAX: Final = 64 << 20
"""Argument segments a leader keeps in memory; above it they go to the blob store."""
SHARED_BYTES_MAX: Final = 1 << 30
SHARED_SHARE: Final = 0.125
"""Argument pages that one driver has in memory which processes share, and the share of the
machine's available memory that they may take as a driver starts: beyond it they go to disk."""
RESULT_MEMORY_BYTES_MAX: Final = 64 << 20
"""Results a leader keeps in memory until they are consumed; above it they go to the blob store."""
CREDIT_BYTES: Final = 16 << 20
"""Result bytes on their way to a reader that has not said it consumed them."""
TASKS_AHEAD_MAX: Final = 1 << 21
"""Unfinished tasks of one stage before its producer is throttled."""
ARGUMENT_BYTES_AHEAD_MAX: Final = 4 << 30
"""Argument bytes of a stage's unfinished tasks, in memory and on disk, before it is throttled."""
FUNCTION_BYTES_MAX: Final = 64 << 20
"""A pickled function with what it captured."""
OUTPUT_FILE_BYTES_MAX: Final = 2 << 30
"""Files that a driver leaves, together: more is an error that says so."""
OUTPUT_FILES_MAX: Final = 1_000_000
OUTPUT_NAME_CHARS_MAX: Final = 256_000_000
"""The number of those files, and the length of their paths together. The leader and the command
that fetches the files hold all paths in memory.
"""
LOG_BYTES_MAX: Final = 1 << 30
"""A driver's stdout or stderr on the leader's disk."""
FREE_BYTES_MIN: Final = 32 << 20
"""Free disk below which a driver's output ends its job, and blobs that nobody pins go: what a log
has taken and not written yet (8 MiB) is written to it and to the output, and the log's last 12 MiB
are copied when it is cut."""
PRINT_BYTES_MAX: Final = 4 << 20
"""Prints of tasks that a leader keeps for followers: a ring, the oldest go first."""
PRINT_BYTES_PER_S: Final = 256 << 10
"""Prints that one peer sends to the leader of a job; the rest is counted and said once."""

# ---- tables ----

JOBS_KNOWN_MAX: Final = 512
"""Jobs a peer remembers from announcements; the ones longest unheard of go first."""
NEIGHBOURS: Final = 8
"""Peers that announcements are passed on to: such a random graph is almost surely connected."""
WAITING_THIEVES_MAX: Final = 32
"""Thieves a victim pokes when it has work again; others find it by asking."""
SEEKING_MAX: Final = 4_096
"""Thieves that a leader counts as being without work."""
HINTS_MAX: Final = 4
"""Other holders of work named in an empty answer."""
HOLDERS_MAX: Final = 16
"""Holders of one blob that a leader remembers and names."""
HAVE_MAX: Final = 256
"""Blobs named in one heartbeat as newly held."""
DECLARATIONS_KEPT_MAX: Final = 4_096
"""Stage declarations a thief keeps for one job."""
EXCEPTION_BYTES_MAX: Final = 384 << 10
"""Of a pickled exception, which must fit messages; of a larger one only type and text arrive."""
TEXT_MAX: Final = 64 << 10
"""A traceback or message that is passed on."""
PREFETCH_SEGMENTS: Final = 8
"""Segments of the deque's head whose blobs are fetched before they are needed."""
