"""Holds a job on its leader until its dependencies have ended, and then gets their files ready.

A dependency is an earlier job that `grid submit --after` names. The waiting job *inherits* the
dependencies' output files as further inputs (see `inheritance.py`). For example, "report" is
submitted with `--after sim`. It waits until "sim" has finished, and then starts with the files that
"sim" wrote in its own folder.

A job's *outcome* is the record of how it ended, which lists its output files. A *manifest* lists a
job's input files, and the blobs that hold them.

- The job fails as soon as a dependency that must succeed has failed or was cancelled, or if a
  dependency has been removed. It never fails because a machine can't be reached. It then waits, and
  says for what in `_Wait.obstacle`, which users see.
- A dependency that has failed in a minority partition may still be running on the other side (see
  `grid.replication.minority`). The job then keeps waiting, unless it is in a minority partition
  too. In that case it may fail, because its own failure can be withdrawn in the same way.
- Every machine keeps the dependencies of an unfinished job from expiring (see
  `JobRegistry.awaited`).
- The result of the wait is noted in the job's log, and the inherited blobs get copies like the
  job's own inputs. From then on, the job doesn't depend on its dependencies being kept.

`_Wait.run` takes these steps:

1. `_outcomes` waits until every dependency (a `Step` in `spec.after`) has ended.
2. `_inherit` merges their lists of files, and stores two new lists as blobs. `Inherited.inputs` is
   the job's new manifest, and `Inherited.layout` has the paths to remove and the folders to create.
3. `_copy_inherited_blobs` finds machines that have the files' content, and orders copies of it.
4. The result is committed as a note (a key and a value in the log). A later leader that finds the
   note repeats only step 3.

A job with `--in-place` works in a shared folder and inherits nothing, so it skips steps 2 and 3.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.identity import PeerId, short_id
from dht.ticks import next_tick
from grid.ipc.answers.following import File
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import first_few
from grid.peer.archive.archive import REMOVED
from grid.peer.asking import for_each
from grid.peer.jobs.queries import recently_live
from grid.peer.steps.inheritance import SHOWN_MAX, Ended, Inheritance
from grid.peer.steps.unfinished import Leftovers
from grid.protocol import codec, limits, listing, queueing
from grid.protocol.errors import PeerError, RefusedError, cause_of
from grid.protocol.job import FAILED, FINAL, FINISHED, BlobRef, JobId, Outcome, Step, Stored
from grid.protocol.messages import Inherited, InheritedWanted
from grid.protocol.traits import Trait
from grid.replication import minority
from grid.replication.state.events import Noted
from grid.scheduler.resigning import restart_script
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BlobId, StoreFull
from grid.storage.blobs.manifest import InputFile, Manifest
from grid.storage.copies import owner_of

if TYPE_CHECKING:
    from grid.peer.jobs.job_list import JobList
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.kept.holdings import Holdings
    from grid.peer.takeover.replicated_run import ReplicatedRun
    from grid.peer.wiring import Wiring

NOTE: Final = queueing.DEPENDENCIES_NOTE
"""The key of the note in the job's log that holds its `_WaitResult`."""
AGAIN_S: Final = 2.0
"""The pause before other machines are asked again for a dependency's outcome or its files."""
COMPARED_BYTES: Final = 1 << 20
"""Two files are compared in pieces of this size, so that large ones need little memory."""
LOST_FILES: Final = "the job waits for a machine that has the earlier jobs' files: switch those on"


class _EndedDependency(NamedTuple):
    """A dependency that has ended, with its final description and its outcome."""

    dependency: Step
    description: Description
    outcome: Outcome


class DependencyFailed(PeerError):
    """The job can't start, because of one of its dependencies."""

    code = "dependency"


def _fail_if_removed(dependency: Step, error: Exception) -> None:
    if isinstance(error, ControlError) and error.code == REMOVED:
        raise DependencyFailed(
            f"{dependency.label} has been removed: submit it and this job again"
        ) from None


class _WaitResult(NamedTuple):
    """The Unix time at which a job's wait ended, and its inherited files (None if in place)."""

    time_s: float
    inherited: Inherited | None


@dataclass
class Dependencies:
    """Serves the jobs with dependencies that this peer leads."""

    queries: JobQueries
    holdings: Holdings
    job_list: JobList
    _waits: dict[JobId, _Wait] = field(default_factory=dict, init=False)

    def declare(self, wiring: Wiring) -> None:
        """Tell helpers which files a job has inherited."""
        wiring.request(InheritedWanted, self._answer)

    def _answer(self, peer: PeerId, request: InheritedWanted) -> Inherited:
        run = self.holdings.jobs.run_of(JobId(request.job))
        if run is None or run.inherited is None:
            raise RefusedError("this peer doesn't know yet which files the job inherits")
        return run.inherited

    async def wait(self, run: ReplicatedRun) -> None:
        """Return when the job may start. If it never may, end it, which cancels this call."""
        if not run.spec.after:
            return
        wait = self._waits[run.job] = _Wait(run, self)
        try:
            await wait.run()
        finally:
            del self._waits[run.job]
        run.dependencies_ended()

    def obstacle(self, job: JobId) -> str:
        """Return why a job's dependencies or their files are unreachable, or ""."""
        wait = self._waits.get(job)
        return wait.obstacle if wait else ""


class _Wait:
    """One leader's wait for the dependencies of one job.

    `_queries` asks other machines about jobs. `_holdings` finds the machines that have the files of
    ended jobs. `_copies` fetches this job's blobs, and keeps copies of them on other machines.
    """

    def __init__(self, run: ReplicatedRun, dependencies: Dependencies) -> None:
        self._run = run
        self._copies = run.copies
        self._queries = dependencies.queries
        self._holdings = dependencies.holdings
        self._job_list = dependencies.job_list
        self._has_missed_files = False
        """True once some file of a dependency could not be found on any machine."""
        self.obstacle = ""

    async def run(self) -> None:
        """Do the work of `Dependencies.wait`."""
        try:
            await self._wait_and_log()
        except DependencyFailed as error:
            self._run.end(FAILED, None, f"the job did not start, because {error}", error.code)
            await trio.sleep_forever()
        except (OSError, StoreFull) as error:
            # Show the reason for a while, and then give up the lead, because another machine may
            # have room for the lists of files.
            self.obstacle = (
                f"the earlier jobs' files can't be listed on this machine: {error}. "
                "The job will try again. Check the disk of its leader with: grid doctor"
            )
            await trio.sleep(limits.JOB_FORGET_S)
            await restart_script(self._run.replica)

    async def _wait_and_log(self) -> None:
        """Wait for the dependencies and log the result, unless an earlier leader has done so.

        Raises DependencyFailed, or OSError or StoreFull if this machine's disk fails.
        """
        run = self._run
        if (result := await self._logged_result()) is None:
            # No earlier leader has finished the wait. The watcher ends ours by raising an error.
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._watch_for_removals)
                    result = await self._wait_for_dependencies()
                    nursery.cancel_scope.cancel()
            except ExceptionGroup as failures:
                raise cause_of(failures) from None
            await run.log.commit([Noted(NOTE, codec.encode(result))])
        elif result.inherited is not None:
            await self._copy_inherited_blobs(result.inherited, is_first=False)
        # The job's `--timeout` counts from `began_s`, so the wait doesn't use it up.
        run.began_s, run.inherited = result

    async def _wait_for_dependencies(self) -> _WaitResult:
        """Wait for the dependencies, and for machines that have their files."""
        ended = await self._outcomes()
        inherited = None if self._run.spec.in_place else await self._inherit(ended)
        if inherited is not None:
            await self._copy_inherited_blobs(inherited, is_first=True)
        return _WaitResult(time.time(), inherited)

    async def _watch_for_removals(self) -> None:
        """Raise DependencyFailed once a dependency is removed, even if its outcome is known."""
        run = self._run
        while True:
            await next_tick(AGAIN_S)
            for dependency in run.spec.after:
                # Missing files may be the only sign of a removal that this peer hasn't heard of.
                # `show` is called just for its error, which says whether the job was removed.
                if self._has_missed_files or self._holdings.jobs.was_removed(JobId(dependency.job)):
                    try:
                        await self._queries.show(JobId(dependency.job))
                    except ControlError as error:
                        _fail_if_removed(dependency, error)

    async def _logged_result(self) -> _WaitResult | None:
        """Return what an earlier leader has noted, unless the lists that it names are lost."""
        result = codec.decode_note(self._run.replica.job_state.notes, NOTE, _WaitResult)
        if result is None:
            return None
        for ref in (result.inherited.inputs, result.inherited.layout) if result.inherited else ():
            # Asking for one byte downloads the whole blob, if any peer has it.
            if await self._copies.fetch(Stored(ref.id, ref.size, 0, 1)) is None:
                return None
        return result

    # ---- the dependencies' outcomes ----

    async def _outcomes(self) -> list[_EndedDependency]:
        """Return the dependencies in order, once all have ended. Raises DependencyFailed."""
        run = self._run
        outcomes = dict[Step, tuple[Description, Outcome]]()
        hosted_job = self._holdings.jobs.hosted_job(run.job)
        assert hosted_job is not None
        # Users see the start of this list in the job's status, with the latest dependency first.
        hosted_job.waits_for = list(reversed(run.spec.after))

        async def watch(dependency: Step) -> None:
            outcomes[dependency] = await self._outcome(dependency)
            hosted_job.waits_for.remove(dependency)

        await for_each(watch, run.spec.after)
        return [
            _EndedDependency(dependency, *outcomes[dependency]) for dependency in run.spec.after
        ]

    async def _outcome(self, dependency: Step) -> tuple[Description, Outcome]:
        """Wait for one dependency's final outcome. Raises DependencyFailed."""
        job = JobId(dependency.job)
        while True:
            # There is no need to ask while the dependency's leader still announces it as running.
            # The board has each job's latest gossip, and `park` sleeps until more arrives.
            while recently_live(self._holdings.jobs.announced(job)):
                with trio.move_on_after(AGAIN_S):
                    await self._queries.announced.park()
            try:
                if result := await self._final_outcome(dependency):
                    return result
            except (ControlError, codec.CodecError) as error:
                _fail_if_removed(dependency, error)
                self.obstacle = (
                    f"can't get the state of {dependency.label}: {error}. "
                    "The job keeps asking: switch on a machine that has that job"
                )
            await trio.sleep(AGAIN_S)

    async def _final_outcome(self, dependency: Step) -> tuple[Description, Outcome] | None:
        """Return a dependency's outcome, or None if it is running or its failure may be withdrawn.

        Raises DependencyFailed if the job must fail, and ControlError or CodecError if the
        dependency's state can't be obtained.
        """
        run = self._run
        job = JobId(dependency.job)
        is_over = (await self._queries.show(job)).state in FINAL
        self.obstacle = ""
        if not is_over:
            return None
        description, data = await self._queries.ask(job, "outcome", {})
        outcome = codec.decode(data, Outcome)
        is_final = not outcome.is_minority_failure
        if dependency.must_succeed and outcome.state != FINISHED:
            # If this job is in a minority partition itself, its own failure can be withdrawn too.
            # It then need not wait until the dependency's failure is final.
            if is_final or minority.unmet(run.replica, run.replica.voters):
                how = "has failed" if outcome.state == FAILED else "was cancelled"
                raise DependencyFailed(
                    f"{dependency.label} {how}. A retry of that job repeats this one too. "
                    f"See: grid status {short_id(job)}"
                )
        elif is_final:
            return description, outcome
        self.obstacle = (
            f"{dependency.label} has failed without most of its machines, and may still be "
            "running on those: switch them on"
        )
        return None

    # ---- the dependencies' files ----

    async def _inherit(self, dependencies: Sequence[_EndedDependency]) -> Inherited:
        """Store the lists of the job's files and folders. Raises as `_wait_and_log` does."""
        spec = self._run.spec
        in_thread = trio.to_thread.run_sync
        own_inputs = await self._path(spec.inputs) if spec.inputs else None
        warnings: list[str] = []
        try:
            # `merged` starts with the job's own files, and gets those of each dependency in turn.
            merged = await in_thread(Inheritance, spec, await self._path(spec.code), own_inputs)
            for dependency, description, outcome in dependencies:
                left = Leftovers(self._run, self._queries)
                warnings += await left.collect(
                    dependency, description, await self._files_of(outcome)
                )
                files = [*left.files.values()]
                links = (file for file in files if stat.S_ISLNK(file.mode or 0))
                targets = {file.name: await self._target_of(file) for file in links}
                removed = listing.unpack_removed(outcome.removed)
                if removed is not None:
                    removed = [*removed, *left.removed]
                bases = listing.unpack_bases(outcome.bases)
                ended = Ended(dependency, description, files, targets, removed, bases)
                await in_thread(merged.add, ended)
            for path, appends in merged.appends.items():
                if appends.need_joining():
                    content = await appends.joined(path, self._content)
                    merged.set_joined(path, None if content is None else await self._store(content))
            for text, first, second in merged.rivals():
                if await self._differ(first, second):
                    raise DependencyFailed(text)
            inputs = await self._store(await in_thread(merged.manifest))
            # Read the new manifest back, so that an invalid one fails here with a clear message.
            await in_thread(Manifest.read, await self._path(inputs))
        except (ValueError, RefusedError) as error:
            raise DependencyFailed(
                f"the earlier jobs' files can't be merged: {error}. "
                "Download them with grid result JOB -o DIR, and submit the job without --after"
            ) from None
        warnings += await self._partial_rerun_warnings(dependencies, merged)
        # `notice` makes the event that adds the warnings to the job's stderr. It makes none if an
        # earlier leader has logged them.
        if notice := self._run.log.notice(NOTE, [*merged.warnings(), *warnings]):
            await self._run.log.commit(notice)
        return Inherited(inputs, await self._store(merged.layout()))

    async def _content(self, file: InputFile) -> bytes:
        return await self._read(Stored(file.pack, file.pack_bytes, file.offset, file.size))

    async def _differ(self, first: InputFile, second: InputFile) -> bool:
        """Return whether two files have different contents."""
        if first.size != second.size:
            return True
        for start in range(0, first.size, COMPARED_BYTES):
            size = min(COMPARED_BYTES, first.size - start)
            one, other = [
                await self._read(Stored(file.pack, file.pack_bytes, file.offset + start, size))
                for file in (first, second)
            ]
            if one != other:
                return True
        return False

    async def _partial_rerun_warnings(
        self, dependencies: Sequence[_EndedDependency], merged: Inheritance
    ) -> list[str]:
        """Return a warning for each dependency that has repeated only a part of an earlier job.

        Slurm users repeat the failed items of a job array as a new job of the same name, and expect
        the files of both runs in one folder. Here a job inherits only from the run that it names.
        For example, "sim" runs 100 items, and a second "sim" repeats 3. A job after the second
        lacks the files of the other 97. If the first has failed, and directly precedes the second,
        that is surely such a repair, and DependencyFailed is raised.

        `merged.compare` returns the names of the missing files. It also adds a warning to `merged`
        if the user has sent files of the first run with this job, because those may be stale.
        """
        warnings = []
        dependency_ids = {description.id for _, description, _ in dependencies}
        # Of several dependencies with the same name, only the last is considered.
        last_by_name = {each.dependency.name: each for each in dependencies}
        for dependency, description, _ in last_by_name.values():
            earlier_runs = [
                row
                for row in await self._job_list.matching(dependency.name)
                if (row.name, row.owner) == (description.name, description.owner)
                and row.submitted_s < description.submitted_s
                and row.id not in dependency_ids
            ]
            # Only batch jobs, which run commands, have items.
            if not earlier_runs or Trait.COMMANDS not in description.needs:
                continue
            # Compare with the newest run that had more items, or else with the newest of all.
            total = sum(stage.total for stage in description.stages)
            row = next((each for each in earlier_runs if each.total > total), earlier_runs[0])
            missing = merged.compare(dependency, await self._listed_files(row.id))
            if missing and row.total > total:
                text = (
                    f"{dependency.label} has run {total:,} of the {row.total:,} items of an "
                    f"earlier job of that name, so this job lacks {first_few(missing, SHOWN_MAX)}. "
                    "To get those too, write: "
                    f"--dependency afterany:{row.id[:8]},afterok:{description.id[:8]}"
                )
                if row is earlier_runs[0] and row.state == FAILED:
                    raise DependencyFailed(f"{text}. To do without, type: grid forget {row.id[:8]}")
                warnings.append(text)
        return warnings

    async def _listed_files(self, job: str) -> list[File]:
        """Return the files of any ended job, or [] if they can't be listed soon."""
        with trio.move_on_after(limits.CONTROL_TIMEOUT_S), suppress(ControlError, codec.CodecError):
            _, data = await self._queries.ask(JobId(bytes.fromhex(job)), "outcome", {})
            return await self._files_of(codec.decode(data, Outcome))
        return []

    async def _files_of(self, outcome: Outcome) -> list[File]:
        """Return a job's output files.

        A long list is stored in blobs, called pages. The outcome then has a placeholder with a
        nonzero `start` for each page.
        """
        files = []
        for file in outcome.files:
            if file.name != listing.PLACEHOLDER:
                files.append(listing.entry_of(file))
            elif file.start:
                page = await self._read(Stored(file.blob.id, file.blob.size, 0, file.blob.size))
                files += await trio.to_thread.run_sync(listing.unpack_page, page)
        return files

    async def _target_of(self, link: File) -> str:
        """Return a symbolic link's target, which is stored as its content."""
        # Several files can share a blob. `whole` is that blob's size, and `start` the link's
        # offset.
        stored = Stored(bytes.fromhex(link.blob), link.whole, link.start, link.size)
        return os.fsdecode(await self._read(stored))

    async def _read(self, stored: Stored) -> bytes:
        """Return a range of a blob, and wait for a machine that has it if necessary."""
        while (body := await self._copies.fetch(stored)) is None:
            self._report_missing_files()
            # Connect to all known machines. The empty argument names no further ones to try.
            await self._holdings.connect(())
            await trio.sleep(AGAIN_S)
        return payloads.read(body)

    def _report_missing_files(self) -> None:
        self._has_missed_files = True
        self.obstacle = LOST_FILES

    async def _path(self, ref: BlobRef) -> Path:
        """Return a blob's local path. Reading its first byte makes this peer download it."""
        while True:
            await self._read(Stored(ref.id, ref.size, 0, 1))
            if path := await self._copies.store.path(BlobId(ref.id)):
                return path

    async def _store(self, data: bytes) -> BlobRef:
        blob = await self._copies.store.put(data, owner=owner_of(self._run.job), durable=True)
        return BlobRef(bytes(blob), len(data))

    async def _copy_inherited_blobs(self, inherited: Inherited, is_first: bool) -> None:
        """Have other machines keep copies of the inherited blobs, as of the job's own inputs.

        `is_first` is true before the result is logged. The method then waits until each blob has a
        known holder, because the job must not start without its files.
        """
        copies = self._copies
        job = self._run.job
        for ref in (inherited.inputs, inherited.layout):
            # A vital blob can't be computed again, so it is copied before the others.
            copies.add(ref.id, ref.size, vital=True)
        manifest = await trio.to_thread.run_sync(Manifest.read, await self._path(inherited.inputs))
        # Packs are the blobs with the files' content. `missing` has the sizes of those that are not
        # registered with `copies` yet. Each round looks for machines that hold them, and registers
        # the packs that it finds with `spread`, which starts the copying.
        missing = {blob: pack.size for blob, pack in manifest.packs.items() if blob not in copies}
        while missing:
            parts = [(job, blob) for blob in missing]
            # A census asks the connected machines which of these blobs they have, and its `states`
            # has the holders of each. Unless the lambda finds that every blob has a holder, all
            # known machines are asked next.
            census = await self._holdings.census(parts, lambda each: all(each.states.values()), ())
            holders = {blob: [*peers] for (_, blob), peers in census.states.items() if peers}
            # Once the result is logged, there is no more waiting. All blobs are then registered in
            # the first round, even those without a known holder.
            for blob in [*(holders if is_first else missing)]:
                copies.spread(blob, missing.pop(BlobId(blob)), holders.get(blob, ()))
            if missing:
                self._report_missing_files()
                await trio.sleep(AGAIN_S)
