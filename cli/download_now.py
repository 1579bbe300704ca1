"""Downloads the files of a running job, for `grid result --now`.

The peer sends lists of the files that the job has written so far on each machine. The command can
be repeated, for example to follow a training log. It then fetches only the files whose size or time
has changed. `cli.history` records which local files came from such a download. Any other local
file is the user's, and is not replaced while the job runs.
"""

from __future__ import annotations

import os
from pathlib import Path

from msgspec.structs import replace

from cli import download_plan
from cli.display.console import console
from cli.display.progress import Progress
from cli.display.text import clean, listed, short
from cli.download import fetch
from cli.errors import WRONG_USE, Failure
from cli.history import History, Kind
from cli.job_files import damaged
from cli.local_names import LocalNames
from grid.ipc.answers.following import File, FolderPage
from grid.ipc.control_client import Client, typed
from grid.ipc.phrases import plural
from grid.ipc.sweeps import names_inside
from grid.protocol import listing


def fetch_now(client: Client, job: str, into: Path, history: History) -> list[File]:
    """Download the files that have changed since the last call, and return them.

    A file that is not from an earlier call is never replaced. Raises Failure or ControlError.
    """
    if into.exists() and not into.is_dir():
        raise Failure(
            "usage",
            f"{clean(str(into))} is not a folder",
            "choose one with -o DIR",
            status=WRONG_USE,
        )
    folder = os.path.realpath(into)
    download_plan.settle(history.record, folder)
    copies = history.latest(Kind.EARLY_COPY)
    local_names = LocalNames(into)
    files = _current_files(client, job, local_names)
    changed = []
    user_files = []
    for file in files:
        path = os.path.normpath(os.path.join(folder, file.name))
        copy = copies.get(path)
        if not os.path.lexists(path):
            changed.append(file)
        elif copy and (copy.size, copy.number) == (file.size, file.time_ns):
            continue
        elif copy and history.is_unchanged(path):
            changed.append(file)
        else:
            user_files.append(clean(file.name))
    if changed:
        fetch(client, job, changed, into, is_early=True, history=history)
        local_names.finish()
    elif not user_files:
        console.note("No file has changed." if files else "The job has no files to fetch yet.")
    if user_files:
        console.warn(
            f"not written: {listed(user_files)}, because your own files are replaced only once the "
            f"job has ended. To get the job's: grid result {short(job)} -o NEW_FOLDER --now"
        )
    if files:
        console.say("The job has not ended, so its files may be incomplete and may still change.")
    return changed


def _current_files(client: Client, job: str, local: LocalNames) -> list[File]:
    """Return the job's files on all machines, under the names that they get in the folder."""
    all_versions: list[File] = []
    left_out = 0
    progress = Progress(lasting=False)
    for event, data, page in client.stream("snapshots", job=job):
        if event != "snapshot":
            progress.take(event, data)
            continue
        left_out += typed(FolderPage, data).left_out
        try:
            all_versions += listing.unpack_page(page)
        except ValueError as error:
            raise damaged(error) from None
    progress.close()
    if left_out:
        console.warn(
            f"{plural(left_out, 'file')} can't be fetched now, because of a write in progress, "
            "missing permissions, or the limit of 10,000 files for each machine. "
            "Try again later, or without --now when the job has ended"
        )
    # Several processes may have a file of one name. The newest counts, unless it is shorter. A task
    # that appends to a common log has only its own lines.
    files: dict[str, File] = {}
    for file in sorted(all_versions, key=lambda file: file.time_ns or 0):
        if file.name not in files or file.size >= files[file.name].size:
            files[file.name] = file
    # Several files may share one blob, which is downloaded only once if they follow each other.
    ordered = sorted(files.values(), key=lambda file: (file.blob, file.start))
    names = local.choose(names_inside([file.name for file in ordered]))
    return [replace(file, name=name) for file, name in zip(ordered, names, strict=True)]
