"""Takes the files that a job has removed or moved out of the user's folder, and keeps them aside.

Otherwise a script that empties `out/` and writes fewer parts than before would leave old parts
among the new ones. The names come from another machine, so they only select among the files that
this machine had at the submission, and that the user has not changed since.

A job that was sent a file has removed it if it is gone at the end. Other files leave only if the
job was seen to remove their path or folder: it can't have moved them, for example.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile

from cli.aside import Aside, Reason
from cli.destination import lies_within
from cli.download_plan import Planner, Step, stamp_of
from cli.history import ABSENT, History, Kind
from grid.ipc.patterns import upwards


def carry_out(
    names: Sequence[str],
    outputs: Iterable[str],
    history: History,
    aside: Aside,
    planner: Planner,
    is_protected: Callable[[str], bool],
) -> list[str]:
    """Apply `Outcome.removed` to the folder of the submission, and return the paths that stay.

    `outputs` are the absolute paths of the job's files, which must all have arrived. A path stays
    if it is changed, outside the folder, or `is_protected`. Raises OSError.
    """
    folder, sent = history.originals.folder, history.originals.sent
    removed = {os.path.normpath(f"{folder}/{name}") for name in names if not name.endswith("/")}
    cleared = {os.path.normpath(f"{folder}/{name}") for name in names if name.endswith("/")}
    # A file that was sent into a running shell is output for as long as it exists there.
    uploads = history.latest(Kind.UPLOAD)
    if not (names or uploads):
        return []
    paths = {path for path in sent if not removed.isdisjoint(upwards(path))}
    paths |= {*uploads, *_files_at(cleared, folder)} - sent.keys()
    # The shell lacks these because the user had removed them. Any that are here again are new.
    paths -= {path for path, upload in uploads.items() if upload.version == ABSENT}
    written = {*outputs}
    # On a disk that ignores case, a.txt is the very file that the job has renamed to A.txt.
    by_folded_name = {path.casefold(): path for path in written}
    staying, steps = [], []
    for path in sorted(paths - written):
        twin = by_folded_name.get(path.casefold())
        if not os.path.isfile(path):
            continue
        if twin and os.path.exists(twin) and os.path.samestat(os.lstat(twin), os.lstat(path)):
            continue
        if not _is_inside(path, folder) or is_protected(path) or not history.is_unchanged(path):
            staying.append(path)
        else:
            steps.append(Step(path, stamp_of(path), ABSENT, ABSENT))
    # A link that the job got as one holds no data, so nothing of it needs to be kept.
    for path in filter(os.path.islink, removed - paths - written):
        is_as_submitted = os.lstat(path).st_ctime < history.originals.taken_s
        if is_as_submitted and _is_inside(path, folder) and not is_protected(path):
            os.unlink(path)
    planner.announce(steps)
    for step in steps:
        aside.keep_previous(step.path, "", Reason.REMOVED)
        # Saving a database's log may have merged and deleted it.
        with suppress(FileNotFoundError):
            os.unlink(step.path)
        planner.done()
    # An interrupted download may have removed the files, and left their folders.
    earlier = history.record.of_job(history.job, Kind.DOWNLOAD)
    gone = [os.fsdecode(each.path) for each in earlier if each.version == ABSENT]
    tops, emptied = removed | cleared, set(removed)
    for path in *gone, *(step.path for step in steps):
        if not tops.isdisjoint(upwards(path)):
            emptied.update(takewhile(lambda each: each not in tops, upwards(path)))
    for path in sorted(emptied - written, reverse=True):
        if _is_inside(path, folder):
            with suppress(OSError):  # It is no folder, or holds other files.
                os.rmdir(path)
    return staying


def _files_at(paths: Iterable[str], folder: str) -> Iterator[str]:
    """Yield those of `paths` that lie in `folder`, and the files below them, behind no link."""
    for path in paths:
        if _is_inside(path, folder):
            yield path
            for parent, _, names in () if os.path.islink(path) else os.walk(path):
                yield from (os.path.join(parent, name) for name in names)


def _is_inside(path: str, folder: str) -> bool:
    """Return whether `path` lies below `folder`, with no link on the way to it."""
    parent = os.path.dirname(path)
    return lies_within(parent, folder) and os.path.realpath(parent) == parent
