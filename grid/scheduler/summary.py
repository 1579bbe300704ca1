"""Builds the answers that describe a job, for `grid show`, `grid jobs` and similar commands.

The facts come from the scheduler on the job's leader, or from the job's replicated log on any other
peer. A `Description` is built in two steps:

1. `progress_of` (from the scheduler) or `logged_progress` (from the log) counts the tasks of each
   stage and machine. The caller adds whatever else it knows. That partial description is `known`.
2. `describe` completes it from the job's spec and outcome. The result is called `shown`, because
   `grid show` prints it. `summary` shortens it to a row of `grid jobs`.

A long job can't keep all of its stages in memory. Finished ones are removed, for example when the
script's checkpoint makes them obsolete (*retires* them), or when they are moved to disk
(*compacted*). Only their counts remain, under the name `dropped`, and are shown as one stage.

This module also compresses a job's outcome and its final description for the log. It does no I/O.
"""

from __future__ import annotations

import json
import zlib
from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final

from msgspec import UNSET, to_builtins
from msgspec.structs import replace

from dht.core.identity import PeerId, peer_from_hex
from grid.ipc.answers.following import Ending, Problem
from grid.ipc.answers.jobs import (
    IDLE_REMARK,
    Description,
    EarlierJob,
    JobRow,
    Remark,
    Stage,
    Tally,
    Verification,
)
from grid.ipc.answers.values import NAME_CHARS_MAX
from grid.ipc.phrases import format_duration
from grid.ipc.wire import CHECK_STAGE, CommandCounts
from grid.protocol import answers, codec, listing, queueing, remarks
from grid.protocol.codec import CodecError
from grid.protocol.job import FINISHED, JobId, JobKind, JobSpec, Outcome, Step, kind_of
from grid.protocol.traits import Trait, traits_in
from grid.scheduler.obstacles import in_words
from grid.scheduler.tasks.dispatcher import COMMANDS_NOTE, Dispatcher

if TYPE_CHECKING:
    from grid.replication.state.job_state import JobState
    from grid.scheduler.scheduler import Scheduler

ROW_PEERS_MAX: Final = 8
"""The most machines in a job's row of `grid jobs`. Those that ran the most tasks are listed."""
SHOWN_BYTES_MAX: Final = 16 << 20
"""`unpack_shown` decompresses at most this many bytes, because the data comes from another peer."""
OUTCOME_BYTES_MAX: Final = 4 << 20
"""The size limit of an encoded outcome, which consists mostly of the list of the job's output
files. A larger outcome could not be passed to a command.
"""
EARLY_END_S: Final = 5.0
"""A job that fails within this time is not told why it has used one machine."""
STAGES_TOLD_MAX: Final = 200
"""The maximum number of stages in one progress report to a command. A script that calls `map` in a
loop has many more.
"""


def describe(
    job: JobId, spec: JobSpec, state: str, outcome: Outcome | None, known: Description
) -> Description:
    """Return a job's description.

    `known` holds the facts that only the job's leader or its log has, such as the stages and the
    replicas. Those of its fields that follow from the other arguments are ignored. `outcome` is
    None until the job has ended. A field that is `UNSET` is left out of the JSON.
    """
    mode = spec.options.verify
    description = Description(
        id=job.hex(),
        name=spec.name[:NAME_CHARS_MAX],
        arguments=spec.arguments[:NAME_CHARS_MAX] or UNSET,
        owner=spec.owner.hex(),
        owner_name=spec.owner_name[:NAME_CHARS_MAX],
        state=state,
        epoch=known.epoch,
        leader=known.leader,
        replicas=known.replicas or ([known.leader] if known.leader else []),
        # A job is "recovered" if it has lost most of its replicas, and the rest have continued in a
        # new history (a branch). It has "failed alone" if it then failed in a minority partition.
        recovered=bool(known.branch or (outcome and outcome.recovered)),
        failed_alone=bool(outcome and outcome.alone_in and outcome.recovered) or UNSET,
        needs=[*map(str, traits_in((*spec.needs, *known.needs)))],
        stages=known.stages,
        peers=known.peers,
        exit_code=outcome.exit_code if outcome else None,
        error=outcome.error if outcome else "",
        submitted_s=spec.created_s,
        # A job of `grid.connect()` has no log to record its start, and never queues.
        started_s=spec.created_s if kind_of(spec) is JobKind.SESSION else known.started_s,
        ended_s=outcome.ended_s if outcome else None,
        files=listing.count(outcome.files) if outcome else 0,
        verify=replace(known.verify or Verification(), mode=mode) if mode else UNSET,
        priority=spec.priority or UNSET,
        gpus=spec.gpus or UNSET,
        in_place=spec.in_place.path if spec.in_place else UNSET,
        left_out=known.left_out or UNSET,
        after=[_earlier(step) for step in spec.after] or UNSET,
        reuses=spec.reuses.hex() or UNSET,
        variant=spec.variant.hex() or UNSET,
        array=spec.array or UNSET,
        statuses=known.statuses if spec.array else UNSET,
        phase=UNSET if outcome else known.phase,
        waits_for=UNSET if outcome else known.waits_for or UNSET,
        branch=known.branch or UNSET,
        uncopied_bytes=UNSET if outcome else known.uncopied_bytes or UNSET,
        paused=UNSET if outcome else known.paused,
        left_s=UNSET if outcome else known.left_s,
        remarks=_remarks(spec, known, outcome) or UNSET,
    )
    if (checkout := spec.checkout) and checkout.head.commit:
        branch = checkout.head.branch.removeprefix("refs/heads/")
        description.commit = checkout.head.commit[:NAME_CHARS_MAX]
        description.git_branch = branch[:NAME_CHARS_MAX] or UNSET
        description.is_dirty = UNSET if checkout.changes is None else checkout.is_dirty
    return description


def _remarks(spec: JobSpec, known: Description, outcome: Outcome | None) -> list[Remark]:
    has_ended = outcome is not None
    by_code = {each.code: each for each in known.remarks or ()}
    if has_ended and (failure := by_code.get(remarks.FAILED_ONCE)):
        by_code[failure.code] = replace(
            failure, text=failure.text.partition(remarks.QUEUED_AGAIN)[0]
        )
    for code in (remarks.SNAPSHOT, remarks.NO_SNAPSHOT) if has_ended else ():
        by_code.pop(code, None)
    # A job that has failed at once may not have come as far as its pool.
    started_s = known.started_s or spec.created_s
    is_early_end = outcome is not None and outcome.ended_s - started_s < EARLY_END_S
    if outcome is not None and outcome.state != FINISHED and is_early_end and not known.stages:
        by_code.pop(remarks.ONE_MACHINE, None)
    if outcome is not None and outcome.code == IDLE_REMARK:
        text = f"the shell was idle for {format_duration(spec.idle_s)}, its --idle-timeout"
        by_code[IDLE_REMARK] = Remark(IDLE_REMARK, text)
    if spec.is_unreserved:
        text = (
            f"the script was started without {in_words(queueing.needs_of(spec))}, because no "
            "machine that may run it is known to have that"
        )
        by_code[remarks.UNRESERVED] = Remark(remarks.UNRESERVED, text)
    return [*by_code.values()]


def _earlier(step: Step) -> EarlierJob:
    return EarlierJob(step.job.hex(), step.name[:NAME_CHARS_MAX], step.must_succeed, step.folder)


def machines_in(shown: Description) -> list[PeerId]:
    """Return the machines that a description refers to."""
    verify = shown.verify or Verification()
    peers = {shown.leader, *shown.replicas, *shown.peers, *(verify.quarantined or ())}
    peers.update(each.peer for each in verify.failing or ())
    peers.update(shown.kept_on or (), shown.left_out or ())
    return [peer_from_hex(peer) for peer in sorted(peers) if peer]


def pack_shown(shown: Description) -> bytes:
    """Compress a description. An ended job stores it in the last event of its log."""
    stored = to_builtins(
        replace(shown, uncopied_bytes=UNSET, phase=UNSET, arguments=UNSET, left_s=UNSET)
    )
    return zlib.compress(json.dumps(stored).encode())


def unpack_shown(data: bytes) -> Description | None:
    """Return the description that `pack_shown` has compressed, or None if the data is invalid."""
    try:
        description: Description = answers.read(
            "show", zlib.decompressobj().decompress(data, SHOWN_BYTES_MAX)
        )
    except (CodecError, zlib.error):
        return None
    return description


def pack_outcome(outcome: Outcome) -> bytes:
    """Compress an outcome, which may list thousands of files, for the job's log.

    Raises ValueError if the outcome is too large.
    """
    data = codec.encode(outcome)
    if len(data) > OUTCOME_BYTES_MAX:
        raise ValueError(
            "the names of the job's files are too long in total: pack the files into an archive"
        )
    return zlib.compress(data)


def unpack_outcome(data: bytes) -> Outcome:
    """Return the outcome that `pack_outcome` has compressed. Raises CodecError if it is invalid."""
    try:
        return codec.decode(zlib.decompressobj().decompress(data, OUTCOME_BYTES_MAX), Outcome)
    except zlib.error as error:
        raise CodecError(f"the job's stored outcome can't be decompressed: {error}") from None


def _removed_stages(first: int, done: int, failed: int, has_retired: bool) -> list[Stage]:
    """Return a list with one entry that sums up all removed stages, or [] if there are none.

    `first` is the index of the first removed stage, or -1 if there is none. `done` and `failed`
    count their tasks. `has_retired` is True if a checkpoint has removed some of them.
    """
    name = "(checkpointed)" if has_retired else "(earlier stages)"
    stage = Stage(index=first, name=name, total=done + failed, done=done, failed=failed)
    return [stage] if first >= 0 else []


def _with_commands(stages: list[Stage], counts: CommandCounts | None) -> list[Stage]:
    """Change the stages of a batch job to count commands instead of tasks, and return them.

    A batch job runs each command as a task. The scheduler counts that task as done even if the
    command has failed, and doesn't know the commands that have yet to be submitted. The job's
    script therefore reports the true `counts`. They are None for any other job.

    For example, the scheduler has 12 tasks, of which 10 are done. The script reports 100 commands
    and 3 failures. The stage then shows a total of 100, with 7 done and 3 failed.

    A batch job has one stage, but its compacted part is listed as another. The counts are therefore
    handed out to the stages in order.
    """
    if counts and stages and min(counts.failed, counts.done_max) >= 0:
        failed_left = counts.failed
        # Once a failure has stopped the job, later results are ignored. `done_max` leaves them out.
        done_left = counts.done_max
        for stage in stages:
            failed_commands = min(failed_left, stage.done)
            stage.failed += failed_commands
            stage.done = min(done_left, stage.done - failed_commands)
            failed_left -= failed_commands
            done_left -= stage.done
        stages[-1].total += max(0, counts.total - sum(stage.total for stage in stages))
        stages[-1].open = False
    return stages


def _progress(
    stages: list[Stage], peers: dict[str, Tally], counts: CommandCounts | None
) -> Description:
    statuses = [*counts.statuses] if counts else []
    return Description(
        stages=_with_commands(stages, counts), peers=peers, statuses=statuses or UNSET
    )


def logged_progress(job_state: JobState) -> Description:
    """Return a description with only the stages and the peers, computed from a job's log."""
    # A stage's `total` is its final number of tasks, or None while more may be added. `declared`
    # has the tasks that the log lists now. The compacted part of a stage is already counted in
    # `dropped`, so after a compaction `total` would count that part twice. Each compaction leaves
    # a blob, which is called a volume.
    dropped = job_state.dropped
    is_compacted = bool(job_state.compacted_history.volumes)
    stages = _removed_stages(dropped.first, dropped.done, dropped.failed, job_state.has_retired) + [
        Stage(
            index=index,
            name=stage.name,
            total=stage.declared.count
            if is_compacted
            else max(stage.total or 0, stage.declared.count),
            open=stage.total is None,
            done=stage.done,
            failed=len(stage.failures),
        )
        for index, stage in sorted(job_state.stages.items())
        if stage.name != CHECK_STAGE
    ]
    tallies = Counter(job_state.tallies)
    for check in (stage for stage in job_state.stages.values() if stage.name == CHECK_STAGE):
        for done in map(check.results.read, check.results.between(0, check.declared.count)):
            tallies[done.peer] -= done.hi - done.lo
    peers = {peer.hex(): Tally(done, executed=done) for peer, done in tallies.items()}
    counts = codec.decode_note(job_state.notes, COMMANDS_NOTE, CommandCounts)
    return _progress(stages, peers, counts)


def progress_of(scheduler: Dispatcher, stages_max: int | None = None) -> Description:
    """Return a description with only the stages and the peers, computed from a job's scheduler.

    If `stages_max` is given, only that many of the latest stages are listed.
    """
    # The ledger is the scheduler's table of stages. Its `dropped` is (first, done, failed). Unlike
    # in the log, a stage's `declared` is a plain count here.
    latest = [*islice(reversed(scheduler.ledger.stages), stages_max)]
    # The only batch job with calls is a shell, whose one command needs no correction.
    has_shell_calls = scheduler.commands and any(stage.parent for stage in latest)
    stages = _removed_stages(*scheduler.ledger.dropped, scheduler.ledger.has_retired) + [
        Stage(
            index=stage.index,
            name=stage.name,
            # A shell cancels the calls that it has meanwhile run by itself.
            total=stage.done + stage.failed + stage.unsettled
            if has_shell_calls
            else max(stage.total or 0, stage.declared),
            open=stage.total is None,
            done=stage.done,
            failed=stage.failed,
        )
        for stage in reversed(latest)
        if stage.name != CHECK_STAGE
    ]
    peers = {
        peer.hex(): Tally(tally.done, tally.executed, tally.stolen)
        for peer, tally in scheduler.tallies.items()
    }
    counts = None if has_shell_calls else scheduler.commands
    return _progress(stages, peers, counts)


def add_time_left(known: Description, scheduler: Scheduler) -> None:
    """Add estimates of the remaining time (`left_s`) to the unfinished stages in `known`.

    The job gets the longest of them, but only if each such stage has one. A stage to which the
    script may still add tasks has none.
    """
    # These are the script's own unfinished stages. Those of actors are left out, because they last
    # until the job ends.
    awaited = scheduler.awaited_stages()
    times_s = []
    for stage in known.stages:
        if stage.index in awaited and stage.done + stage.failed < stage.total:
            left_s = None if stage.open else scheduler.left_s(stage.index, stage.total)
            stage.left_s = left_s or UNSET
            times_s.append(left_s or 0.0)
    if times_s and all(times_s):
        known.left_s = max(times_s)


def summary(shown: Description) -> JobRow:
    """Return a job's row in `grid jobs`. The caller corrects `conflict` and `reachable`."""
    peers = sorted(shown.peers.items(), key=lambda item: -item[1].done)
    return JobRow(
        id=shown.id,
        name=shown.name,
        owner=shown.owner,
        owner_name=shown.owner_name,
        state=shown.state,
        leader=shown.leader,
        epoch=shown.epoch,
        submitted_s=shown.submitted_s,
        started_s=shown.started_s,
        ended_s=shown.ended_s,
        files=shown.files,
        replicas=len(shown.replicas),
        conflict=False,
        total=sum(stage.total for stage in shown.stages),
        done=sum(stage.done for stage in shown.stages),
        failed=sum(stage.failed for stage in shown.stages),
        open=any(stage.open for stage in shown.stages),
        peers={peer: tally.done for peer, tally in peers[:ROW_PEERS_MAX]},
        verify=shown.verify,
        priority=shown.priority,
        gpus=shown.gpus,
        waits_for=shown.waits_for,
        phase=shown.phase,
        arguments=shown.arguments,
        reuses=shown.reuses or UNSET,
        is_shell=Trait.SHELLS in shown.needs or UNSET,
        left_s=shown.left_s,
        exit_code=shown.exit_code or UNSET,
        in_place=shown.in_place,
        array=shown.array,
        statuses=shown.statuses,
        remarks=[each.code for each in shown.remarks or () if each.code not in remarks.UNLISTED]
        or UNSET,
    )


def outcome_of(outcome: Outcome | None) -> Ending:
    """Return a job's outcome as commands get it. `outcome` is None while the job is running."""
    if outcome is None:
        return Ending("running", None, None, None)
    error = Problem(outcome.code or "failed", outcome.error, "") if outcome.error else None
    return Ending(
        outcome.state, outcome.exit_code, outcome.signal or None, error, outcome.recovered
    )
