"""Prepares a job that is submitted with `--reuse`, and answers other machines that do so.

With `--reuse`, a job takes the results of unchanged calls from an ended job instead of computing
them again. For example, a user fixes a typo in a script's last line, and keeps the results of the
`grid.map` before it.

`ReuseRequests` has both sides of the exchange:

- `answer` runs on a *holder*, a machine that still stores the ended job. It returns the job's spec
  and its *call index* (`book.Earlier`), which lists its stages with their arguments and results
  (see `archive/keeping.py`).
- `prepare` runs on the submitting peer. It gets the index from a holder, and compares the two jobs.
  It writes the index and the differences into a file, the *book* (`grid.ipc.reuse.book`). The book
  travels with the new job, whose script and leader later use it to judge each call.

The book has a field for each of three kinds of difference:

    field     example                      the calls that must run again
    changed   another seed or Python       all
    inputs    an edited data file          those that may do more than compute, such as read a file
    sources   an edited Python file        those that the new script finds to be affected

The user can overrule these with `--keep-results-of FUNCTION`, which fills the book's field `kept`.

The parameter `pins` is a name under which the fetched blobs are protected from eviction, until the
caller releases that name.
"""

from __future__ import annotations

import contextlib
import tarfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from posixpath import basename
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId, peer_from_hex, short_id
from dht.core.membership import Membership
from grid.ipc import exposure_flags
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import command, first_few
from grid.ipc.reuse import book
from grid.ipc.verification import parse_mode
from grid.peer.archive import folders, keeping
from grid.peer.archive.archive import REMOVED
from grid.peer.reuse import differences
from grid.protocol import codec
from grid.protocol.checkout import same_answers
from grid.protocol.errors import RefusedError
from grid.protocol.job import FINAL, BlobRef, JobId, JobKind, JobSpec, SignedSpec, job_id, kind_of
from grid.protocol.traits import Trait
from grid.storage.blobs.blob import BLOB_ERRORS, BlobId

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.queries import JobQueries
    from grid.storage.blobs.fetch import Fetcher
    from grid.storage.blobs.store import BlobStore

WITHOUT_REUSE_HINT = "submit the job without --reuse"
STEPS_BACK_MAX = 8
"""This many jobs without results are skipped on the way to the job that has some."""
T = TypeVar("T")


class _Answer(NamedTuple):
    """A holder's answer to the request "reusable". `Kept`, below, describes the last three fields.

    `signed` is the job's spec, and `earlier` is the blob with its encoded call index.
    """

    signed: SignedSpec
    earlier: BlobRef
    env_digest: bytes
    env_key: bytes
    inherited: dict[str, str] = {}


class Kept(NamedTuple):
    """An ended job, as the machines in `holders` keep it.

    This is a holder's decoded answer, whereas `keeping.Kept` is the holder's file. Neither has to
    do with `Book.kept`, which lists the functions of `--keep-results-of`.

    `earlier` is the call index. The values of the job's `--env` variables are not stored, so they
    are compared by `env_digest`, their hash under the key `env_key`. `inherited` has those of its
    other variables.
    """

    job: JobId
    holders: Sequence[PeerId]
    spec: JobSpec
    earlier: book.Earlier
    env_digest: bytes
    env_key: bytes
    inherited: dict[str, str]


@dataclass
class ReuseRequests:
    """Asks for an earlier job's results, and answers such requests."""

    queries: JobQueries
    store: BlobStore
    fetcher: Fetcher
    membership: Membership

    @property
    def jobs(self) -> JobRegistry:
        return self.queries.local.jobs

    async def answer(self, job: JobId, asker: PeerId) -> bytes:
        """Return the encoded answer for a machine of the job's owner. Raises ControlError."""
        # `get` finds a job that is led, archived or replicated here, and `hosted` only the last.
        known_job = self.jobs.get(job)
        hosted_job = self.jobs.hosted_job(job)
        if known_job is None or self.queries.mesh.owner_of(asker) != known_job.spec.owner:
            raise _not_owner_error(job)
        folder = self.jobs.folders.of(job)
        if hosted_job is not None and hosted_job.replica is not None:
            # The job may have ended so recently that its record for reuse is not written yet.
            keeping.keep(hosted_job.replica, folder, self.membership.identity, self.store)
        try:
            reuse_record = codec.decode(folders.read(folder / folders.REUSABLE), keeping.Kept)
            signed = codec.decode(folders.read(folder / "spec"), SignedSpec)
            env_key = keeping.env_key(reuse_record, job, self.membership.identity)
            inherited = keeping.inherited(reuse_record, job, self.membership.identity)
            # The record may index only the recent calls. `whole` adds the older ones.
            encoded_stages = await keeping.whole(reuse_record, job, self.store)
            blob = BlobRef(bytes(await self.store.put(encoded_stages)), len(encoded_stages))
        except (OSError, ValueError, RefusedError, *BLOB_ERRORS):
            # `REUSABLE_BLOBS` stays when the record is dropped to free space. Without that file, no
            # record was ever written. `_ask` turns these codes into the user's message.
            code = "no-room" if (folder / folders.REUSABLE_BLOBS).exists() else "too-old"
            raise ControlError(code, f"the results of job {short_id(job)} are not kept") from None
        answer = _Answer(signed, blob, reuse_record.env_digest, env_key, inherited)
        # A peer of 0.15.0 rejects the last field.
        return codec.encode(answer if inherited else answer[:-1])

    async def prepare(
        self, spec: JobSpec, submission: Mapping[str, Any], pins: str
    ) -> tuple[JobSpec, BlobRef]:
        """Store the book of a new job under the pin `pins`. Return the job's spec and the book.

        `submission` is the request of `grid submit --reuse` or `grid retry`. Its key "reuse" names
        the earlier job. Raises ControlError if that job can't be reused.
        """
        job = JobId(bytes.fromhex(submission["reuse"]))
        kept_functions = tuple(submission.get("kept") or ())
        # 1. Find the results, and check that they may be reused. From here on, `job` is the job
        # that has them, which may be an earlier one than the user named.
        named_job = await self.find(job, pins)
        job, holders, old_spec, earlier, env_digest, env_key, inherited = await self.with_results(
            named_job, pins
        )
        _check_reusable(job, old_spec, spec, earlier, is_retry=bool(submission.get("retry")))
        # A new random seed would make every result outdated, so the old one is the default.
        if (submission.get("options") or {}).get("seed") is None:
            spec = replace(spec, seed=old_spec.seed)
        # 2. Look in the specs for a difference that affects every call. `global_change` is the
        # reason, or "" if there is none.
        global_change = ""
        if names := _changed_unasked(inherited, spec, submission, typed_before=earlier.variables):
            # `--keep-results-of` vouches for edits, of which the user knows.
            global_change, kept_functions = f"{book.ENVIRONMENT} ({first_few(names, 5)})", ()
        elif old_spec.python != spec.python or not set(old_spec.wheels) <= set(spec.wheels):
            global_change = book.PACKAGES
        elif (
            old_spec.env != spec.env
            or keeping.env_digest(submission.get("env") or {}, env_key) != env_digest
        ):
            global_change = book.ENVIRONMENT
        elif old_spec.seed != spec.seed:
            global_change = book.SEED
        elif old_spec.after != spec.after:
            # `after` lists the job's dependencies, whose output files it starts with.
            global_change = book.FILES
        # 3. Decide whose results are reused despite changes (`kept_functions`):
        # - `grid submit` passes the values of `--keep-results-of`, which are only checked.
        # - `grid retry` passes ["*"] for `--keep-finished`, and otherwise nothing. If it has that
        #   option or the job is unchanged, the first branch works out the real list.
        # A spec's `code` is the tarball with the script, and `inputs` lists the other files.
        has_same_files = (old_spec.code, old_spec.inputs) == (spec.code, spec.inputs)
        is_unchanged_job = has_same_files and not global_change
        if submission.get("retry") and (is_unchanged_job or kept_functions):
            # A batch job (one of shell commands) keeps all its finished commands. A script keeps
            # all its calls only with `--keep-finished`. Without it, `names` is empty, and the calls
            # are judged one by one.
            functions = tuple(stage.name for stage in earlier.stages if kept_functions)
            kept_functions = (book.EVERY_PROGRAM,) if spec.is_batch else functions
        else:
            _check_kept_functions(job, old_spec, spec, earlier, kept_functions)
        # 4. Compare the jobs' files, and store the book. `edited` lists the files that have changed
        # in the folder of a retried job with `--in-place`.
        edited = tuple(submission.get("edited") or ())
        new_book = book.Book(
            job.hex(),
            earlier,
            tuple(holders),
            kept_functions,
            global_change,
            edited=edited,
            unchanged=same_answers(old_spec.checkout, spec.checkout),
        )
        try:
            new_book = await self._compare(new_book, old_spec, spec, pins)
        except (OSError, ValueError, tarfile.TarError, *BLOB_ERRORS):
            # The files can't be compared, so every call counts as changed.
            new_book = replace(new_book, changed=global_change or book.NOT_KEPT)
        data = codec.encode(new_book)
        ref = BlobRef(bytes(await self.store.put(data, owner=pins, durable=True)), len(data))
        # 5. If the results include files stored as blobs, the new job needs that feature too.
        needs = {*spec.needs}
        if any(part.is_file for stage in earlier.stages for _, part in stage.blobs):
            needs.add(Trait.OUTPUTS)
        # `reuse` is the book, and `reuses` is the job that the user named (see `with_results`).
        return replace(spec, reuse=ref, reuses=named_job.job, needs=tuple(sorted(needs))), ref

    async def find(self, job: JobId, pins: str) -> Kept:
        """Return what the replicas keep of an ended job of this user. Raises ControlError."""
        return await self._ask(job, await self._holders(job), pins)

    async def with_results(self, found: Kept, pins: str) -> Kept:
        """Return `found`, or if it has no results, the nearest job with results that it reused.

        For example, B reuses A but fails at once with a typo. Reusing B then gives A's results.
        """
        for _ in range(STEPS_BACK_MAX):
            # `earlier.reused` is the job whose results `found` took, as its log has recorded. If it
            # ended before recording that, use the job that its user named, `spec.reuses`.
            reused = found.earlier.reused or found.spec.reuses
            has_results = any(stage.results for stage in found.earlier.stages)
            if not reused or has_results or found.earlier.programs:
                break
            try:
                found = await self.find(JobId(reused), pins)
            except ControlError:
                break
        return found

    async def _holders(self, job: JobId) -> list[PeerId]:
        """Return the machines that may keep the job, if it is an ended job of the same owner.

        They are in the order in which to ask them: this machine, connected ones, and then the rest.
        """
        try:
            description = await self.queries.show(job)
        except ControlError as error:
            hint = WITHOUT_REUSE_HINT if error.code == REMOVED else error.hint
            raise ControlError(error.code, error.message, hint) from None
        name = short_id(job)
        if description.owner != self.membership.owner.hex():
            raise _not_owner_error(job)
        if description.state not in FINAL:
            raise ControlError(
                "running",
                f"job {name} is still running, and only an ended job can be reused",
                f"wait for it with: grid wait {name}. To stop it: grid cancel {name}",
            )
        # The description lists the job's replicas. `queries.replicas` adds any others that this
        # machine knows to keep the job's log, or to have kept it.
        replicas = [peer_from_hex(peer) for peer in description.replicas]
        here = [self.jobs.me] if self.jobs.get(job) is not None else []
        others = [peer for peer in (*replicas, *self.queries.replicas(job)) if peer != self.jobs.me]
        connected = self.queries.mesh.connected()
        return [*here, *sorted(dict.fromkeys(others), key=lambda peer: peer not in connected)]

    async def _ask(self, job: JobId, holders: Sequence[PeerId], pins: str) -> Kept:
        """Return the answer of the first of `holders` that has one."""
        codes = []
        why = "none of the machines that keep its results can supply them"
        for peer in holders:
            try:
                if peer == self.jobs.me:
                    body = await self.answer(job, peer)
                else:
                    _, body = await self.queries.request(peer, job, "reusable", {})
                signed, ref, env_digest, env_key, inherited = codec.decode(body, _Answer)
                # A job's id is the hash of its spec, so this proves the spec to be genuine. The key
                # is a 32-byte BLAKE3 key, or empty if the job had no `--env` variables.
                if job_id(signed.payload) == job and len(env_key) in (0, 32):
                    data = await trio.Path(await self._fetch(ref, [peer], pins)).read_bytes()
                    old_spec = codec.decode(signed.payload, JobSpec)
                    return Kept(
                        job,
                        holders,
                        old_spec,
                        codec.decode(data, book.Earlier),
                        env_digest,
                        env_key,
                        inherited,
                    )
            except ControlError as error:
                codes.append(error.code)
                if error.code in ("refused", "not-owner"):
                    why = error.message
            except (codec.CodecError, OSError, *BLOB_ERRORS):
                codes.append("damaged")
        # No holder has answered. Turn their error codes (see `answer`) into one reason.
        if "no-room" in codes:
            why = "its results were dropped, because disk space was running low"
        elif set(codes) == {"too-old"}:
            why = "an earlier release or grid.connect() ran it, so its results were not kept"
        raise ControlError(
            "not-reusable", f"job {short_id(job)} can't be reused: {why}", WITHOUT_REUSE_HINT
        )

    async def _fetch(self, ref: BlobRef, holders: Sequence[PeerId], pins: str) -> Path:
        """Return the local path of a blob, which is downloaded from `holders` if necessary."""
        others = [peer for peer in holders if peer != self.jobs.me]
        return await self.fetcher.fetch(BlobId(ref.id), ref.size, others, owner=pins)

    async def _compare(
        self, new_book: book.Book, old: JobSpec, new: JobSpec, pins: str
    ) -> book.Book:
        """Return the book with the differences between the two jobs' files and arguments.

        A difference that affects every call goes into `Book.changed`. One that affects only calls
        which do more than compute, such as reading a file, goes into `Book.inputs`.
        """
        holders = [PeerId(peer) for peer in new_book.holders]

        async def compare(
            comparison: Callable[[Path | None, Path | None], T], *refs: BlobRef | None
        ) -> T:
            old_path, new_path = [
                await self._fetch(ref, holders, pins) if ref else None for ref in refs
            ]
            return await trio.to_thread.run_sync(comparison, old_path, new_path)

        old_tarball, new_tarball = [
            await self._fetch(each.code, holders, pins) for each in (old, new)
        ]
        # `has_edited_files` is true if a file other than a Python source was edited or removed.
        # `sources` has the old text of each changed Python source. `has_more_files` covers added
        # files.
        has_edited_files, sources, has_more_files = await trio.to_thread.run_sync(
            differences.in_tarballs, old_tarball, old, new_tarball, new
        )
        if old.inputs != new.inputs:
            # A manifest lists the input files that are not in the tarball. In a job with
            # dependencies (`after`), a new modification time counts as an edit too.
            in_manifests = partial(differences.in_manifests, with_times=bool(new.after))
            edits, adds = await compare(in_manifests, old.inputs, new.inputs)
            has_edited_files = has_edited_files or edits
            has_more_files = has_more_files or adds
        # A job with dependencies (`after`) starts with their output files. Any uploaded file may
        # replace one of those, even a module, so a changed file affects every call.
        if new.after and (has_more_files or has_edited_files):
            return replace(new_book, changed=new_book.changed or book.FILES)
        # One reason is enough for `Book.inputs`, so the first that applies is taken.
        input_change = ""
        # A `lock` lists the exact versions of a job's packages.
        if old.lock != new.lock:
            # An added package can't affect a call that merely computes. But if one was removed or
            # has another version, which `in_locks` tests, every call is affected.
            input_change = book.PACKAGES
            if await compare(differences.in_locks, old.lock, new.lock):
                return replace(new_book, changed=book.PACKAGES)
        elif has_edited_files:
            input_change = book.FILES
        elif new.options.network:
            # Whatever a call reads from the network may have changed.
            input_change = exposure_flags.OUTSIDE[exposure_flags.NETWORK]
        elif (basename(old.script), old.argv) != (basename(new.script), new.argv):
            input_change = book.ARGV
        return replace(
            new_book, inputs=input_change, sources=sources, has_more_files=has_more_files
        )


def _check_reusable(
    job: JobId, old_spec: JobSpec, spec: JobSpec, earlier: book.Earlier, *, is_retry: bool
) -> None:
    """Raise ControlError unless the job `spec` may use the results of the job `old_spec`."""
    # A job with `--in-place` works directly in the user's folder, and can only be retried.
    if old_spec.in_place and not is_retry:
        text = f"job {short_id(job)} can't be reused, because it was submitted with --in-place"
        raise ControlError("not-reusable", text, f"type: grid retry {short_id(job)}")
    if earlier.programs and Trait.RESUMABLE not in spec.needs:
        text = f"job {short_id(job)} has snapshots, which only a resumable job continues"
        raise ControlError("not-reusable", text, "add --resumable, or leave out --reuse")
    _check_verified(job, old_spec, spec)


def _changed_unasked(
    old: Mapping[str, str],
    spec: JobSpec,
    submission: Mapping[str, Any],
    typed_before: Sequence[str],
) -> list[str]:
    """Return the inherited variables that differ from the `old` ones, unless `--env` has them."""
    env = submission.get("env") or {}
    typed = {*typed_before, *(env.keys() - spec.inherited)}
    return [
        name for name in sorted({*old, *spec.inherited} - typed) if old.get(name) != env.get(name)
    ]


def _not_owner_error(job: JobId) -> ControlError:
    text = f"job {short_id(job)} belongs to another owner, and only your own jobs can be reused"
    hint = "use the machine that submitted it, or one that joined with its --same-owner invite"
    return ControlError("not-owner", text, hint)


def _check_verified(job: JobId, old: JobSpec, new: JobSpec) -> None:
    """Raise ControlError unless the earlier job was verified at least as strictly."""
    old_mode = None
    new_mode = parse_mode(new.options.verify)
    with contextlib.suppress(ValueError):
        old_mode = parse_mode(old.options.verify)
    # A mode is a tuple of numbers, in each of which a higher value is stricter.
    if new_mode and not (
        old_mode and all(had >= want for had, want in zip(old_mode, new_mode, strict=True))
    ):
        raise ControlError(
            "not-reusable",
            f"job {short_id(job)} ran with --verify {old.options.verify or 'none'}, "
            f"which is less strict than --verify {new.options.verify}",
            f"{WITHOUT_REUSE_HINT}, or with --verify {old.options.verify or 'none'}",
        )


def _check_kept_functions(
    job: JobId, old: JobSpec, new: JobSpec, earlier: book.Earlier, kept_functions: Sequence[str]
) -> None:
    """Raise ControlError if `--keep-results-of` names a function that the job didn't call."""
    kinds = {kind_of(old), kind_of(new)}
    if kinds == {JobKind.COMMANDS}:
        return
    is_script = JobKind.COMMANDS not in kinds
    names = list(dict.fromkeys(stage.name for stage in earlier.stages if is_script))
    for function in kept_functions:
        if not any(book.is_named(name, [function]) for name in names):
            raise ControlError(
                "not-reusable",
                f"job {short_id(job)} made no calls of {function}",
                f"give --keep-results-of one of: {', '.join(map(command, names[:20]))}"
                if names
                else WITHOUT_REUSE_HINT,
            )
