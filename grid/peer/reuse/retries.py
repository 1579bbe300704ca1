"""Submits an ended job again, for `grid retry`.

A job's *spec* is its signed description, which names its code and input files as blobs. The retry
is a copy of the old spec with `--reuse`, so calls that have finished don't run again. It fetches
the old job's blobs from the grid, and needs no files on this machine. The command takes two steps:

1. `retryable` checks that the blobs still exist, and says what the user must know first.
2. `make` builds the new spec. `requests.py` adds the *book*, a blob that lists the results which
   the retry may take over.

A job with `--in-place` works in the user's own folder, so its files may have been edited since it
ended. Suppose that its commands were `gzip -k a.txt` and `gzip -k b.txt`. If a.txt has a later
modification time, the first command runs again. If config.ini has, which no command names, any of
them might have read it. The user must then confirm with `--keep-finished` that they are still good.

In this file, `old` describes the ended job, and `old.earlier` its stages and results. `pins` is the
name under which a request pins its blobs, so that the store doesn't evict them.
"""

from __future__ import annotations

import math
import os
import posixpath
import secrets
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import trio
from msgspec.structs import replace

from dht.core.identity import PeerId, short_id
from dht.core.membership import Role
from grid.ipc import patterns
from grid.ipc.answers.jobs import Retryable
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import first_few
from grid.peer.control import Call, job_in
from grid.peer.members.profile import user
from grid.peer.takeover import in_place, input_copies
from grid.protocol import env_encryption
from grid.protocol.job import BlobRef, JobId, JobSpec, Steps
from grid.storage.blobs.blob import BLOB_ERRORS, BlobId
from grid.storage.blobs.manifest import Manifest
from grid.worker.tarball import members

if TYPE_CHECKING:
    from grid.peer.reuse.requests import Kept, ReuseRequests
    from grid.peer.wiring import Wiring


@dataclass
class RetrySpecs:
    """Builds the specs of the jobs that repeat ended ones."""

    reuse: ReuseRequests

    def declare(self, wiring: Wiring) -> None:
        """Handle the request that precedes a retry."""
        wiring.methods(self.retryable)

    async def retryable(self, call: Call) -> Retryable:
        """Check that a job's files can still be fetched, and return what the user must know first.

        That is the names of its `--env` variables, and the local files whose edits a retry would
        miss. The parameter "folder" is the folder on this machine from which the job was submitted,
        or is empty.

        A command that only offers a retry sets "timeout_s", which limits the checks of files. It
        also gets a file that `make` would object to.
        """
        pins = f"retry:{secrets.token_hex(8)}"
        timeout_s = call.params.get("timeout_s")
        try:
            old = await self.reuse.find(job_in(call.params), pins)
            if not self.reuse.membership.roles & Role.SUBMIT:
                text = "this machine's membership doesn't let it submit jobs"
                raise ControlError("role", text, "use the machine that submitted the job")
            answer = Retryable([*old.earlier.variables], [], inherited=old.inherited)
            with trio.move_on_after(math.inf if timeout_s is None else timeout_s):
                paths = await self._fetch(old, pins)
                if folder := os.fsdecode(call.params["folder"]):
                    answer.edited = await trio.to_thread.run_sync(
                        _edited_since_submission, old.spec, paths, folder, abandon_on_cancel=True
                    )
                keeps_results = old.spec.in_place and not in_place.always_starts_afresh(old.spec)
                if timeout_s is not None and keeps_results:
                    _, unnamed = await self._edited_in_place(old, paths, pins)
                    answer.changed = min(unnamed, default="")
            return answer
        finally:
            self.reuse.store.unpin(pins)

    async def make(
        self, submission: Mapping[str, Any], pins: str, key: bytes
    ) -> tuple[JobSpec, list[BlobRef]]:
        """Return the unsigned spec of a retry, and its blobs. Raises ControlError.

        In `submission`, "retry" is the old job's id in hex. "env" and "after" are the new job's
        variables and dependencies. `key` encrypts the variables.
        """
        old = await self.reuse.find(JobId(bytes.fromhex(submission["retry"])), pins)
        if old.spec.sealed_env and not submission["env"]:
            text = f"job {short_id(old.job)} had --env variables, whose values are not kept"
            raise ControlError("not-reusable", text, "add each as --env NAME")
        paths = await self._fetch(old, pins)
        # A job's id is the hash of its spec, so the new nonce makes this another job.
        spec = replace(
            old.spec,
            nonce=secrets.token_bytes(16),
            submitter=self.reuse.membership.identity.public,
            owner_name=user(),
            created_s=time.time(),
            sealed_env=env_encryption.encrypt_env(submission["env"], key),
            after=msgspec.convert(submission["after"], Steps),
            inherited=tuple(submission.get("inherited") or ()),
            reuse=None,
            reuses=old.job,
            # In place, the retry runs whatever is checked out by now.
            checkout=None if old.spec.in_place else old.spec.checkout,
            variant=env_encryption.variant(
                old.spec.variant, submission["env"], self.reuse.membership.identity
            ),
        )
        blobs = [BlobRef(blob, path.stat().st_size) for blob, path in paths.items()]
        # With `--in-place`, only a batch of commands can keep results. Any other such job runs
        # again in full, and needs no book.
        if in_place.always_starts_afresh(spec):
            return spec, blobs
        request = {**submission, "reuse": submission["retry"]}
        # `--keep-finished` sets "kept", and so skips the search for edits.
        if spec.in_place and not submission["kept"]:
            request["edited"], unnamed = await self._edited_in_place(old, paths, pins)
            if unnamed:
                raise ControlError(
                    "not-reusable",
                    f"the finished commands of job {short_id(old.job)} may have read what has "
                    f"changed since: {first_few(unnamed, 5)}",
                    "if their results are still good, add --keep-finished. "
                    "Otherwise submit it again",
                )
        # `prepare` stores the book as a blob, and points `spec.reuse` at it.
        spec, book = await self.reuse.prepare(spec, request, pins)
        return spec, [*blobs, book]

    async def _fetch(self, old: Kept, pins: str) -> dict[bytes, Path]:
        """Fetch and pin all blobs that a job was submitted with. Return their paths by blob id."""
        mesh = self.reuse.queries.mesh
        # The old job's own book is left out, because the retry doesn't use it.
        spec = replace(old.spec, reuse=None)
        holders = [
            peer for peer in dict.fromkeys([*old.holders, *mesh.connected()]) if peer != mesh.id
        ]

        async def fetch(sizes: Mapping[bytes, int], holders: list[PeerId]) -> dict[bytes, Path]:
            fetch_blob = self.reuse.fetcher.fetch
            return {
                blob: await fetch_blob(BlobId(blob), size, holders, owner=pins)
                for blob, size in sizes.items()
            }

        try:
            # The spec names the code, the wheels and the manifest. The manifest in turn names the
            # packs, which hold the content of the input files.
            paths = await fetch(input_copies.named(spec), holders)
            if spec.inputs is not None:
                manifest = await trio.to_thread.run_sync(Manifest.read, paths[spec.inputs.id])
                paths |= await fetch(
                    {blob: pack.size for blob, pack in manifest.packs.items()}, holders
                )
        except (ValueError, *BLOB_ERRORS) as error:
            raise ControlError(
                "not-reusable",
                f"the files that were sent with job {short_id(old.job)} can't be fetched: {error}",
                "switch on the machine that submitted it, or submit the job with --reuse",
            ) from None
        return paths

    async def _edited_in_place(
        self, old: Kept, paths: Mapping[bytes, Path], pins: str
    ) -> tuple[list[str], list[str]]:
        """Return the files in the job's folder that have changed since its results were made, and
        those among them that no command names.
        """
        # Imported here because it would slow down each peer's start.
        from grid.packing.in_place import named_by_commands

        spec = old.spec
        assert spec.in_place is not None
        assert spec.inputs is not None
        # `old` may itself be a retry that failed before it had a result. The results then come from
        # the job that it repeated, so edits count from the end of that job.
        source = await self.reuse.with_results(old, pins)
        if not any(stage.results for stage in source.earlier.stages):
            return [], []
        shown = await self.reuse.queries.show(source.job)
        # A failed command counts as a result, but runs again whatever has changed.
        if shown.stages and all(stage.failed == stage.total for stage in shown.stages):
            return [], []
        ended_s = shown.ended_s or 0.0

        def search(folder: str, manifest: Path) -> tuple[list[str], list[str]]:
            edited = [*_changed_since(folder, ended_s)]
            named = named_by_commands(manifest, paths, folder)
            return edited, [path for path in edited if path not in named]

        return await trio.to_thread.run_sync(
            search, spec.in_place.path, paths[spec.inputs.id], abandon_on_cancel=True
        )


def _changed_since(folder: str, time_s: float) -> Iterator[str]:
    """Yield the relative paths of the files below `folder` that were modified after `time_s`."""
    for name, _ in patterns.walk(folder):
        if _is_newer(os.path.join(folder, name), time_s):
            yield name


def _edited_since_submission(spec: JobSpec, paths: Mapping[bytes, Path], folder: str) -> list[str]:
    """Return the job's files that the user has modified in `folder` since they were sent."""
    # Files were sent in the code's tarball or as inputs. Both kinds are listed here by their path
    # in the tarball, where `spec.cwd` corresponds to `folder`.
    sent_mtimes = {
        member.name: member.mtime for _, member in members(paths[spec.code.id]) if member.isreg()
    }
    for name, file in Manifest.read(paths[spec.inputs.id]).files.items() if spec.inputs else ():
        # An input's name says where it lies. With the prefix for a command's files or for Slurm
        # scripts, it is relative to the working folder. A plain name is relative to the script's
        # folder. Any other name that starts with "@/", such as "@/stdin", is no file in `folder`.
        bare_name = name.removeprefix(patterns.COMMAND_FILES).removeprefix(patterns.SLURM_SCRIPTS)
        if not bare_name.startswith("@/"):
            base = posixpath.dirname(spec.script) if bare_name == name else spec.cwd
            # A copy that was made for the job has no time.
            changed_s = file.changed_s or spec.created_s
            sent_mtimes[posixpath.join(base, patterns.plain_name(bare_name))] = changed_s
    edited = []
    for name, time_s in sent_mtimes.items():
        path = posixpath.relpath(f"/{name}", f"/{spec.cwd}")
        # A tarball's times may be rounded down to whole seconds, so allow one second more. A change
        # after the submission always counts.
        if _is_newer(os.path.join(folder, path), min(time_s + 1, spec.created_s)):
            edited.append(path)
    return edited


def _is_newer(path: str, time_s: float) -> bool:
    with suppress(OSError):
        return os.stat(path).st_mtime > time_s
    return False
