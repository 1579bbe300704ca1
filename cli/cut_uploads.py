"""Settles the uploads into a shell that an interrupted command has announced, but not recorded.

The shell may have such a file or not. If it did, and that went unnoticed, the file would count as
an edit in the shell, and replace the user's own at the download. The shell's content decides:

    the shell's file            the shared version
    has the one from before     stays
    has the announced one       is the announced one
    has another                 is `UNKNOWN`, because it may be an edit of either

An announcement that is not settled yet counts as `UNKNOWN` too.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Container
from typing import TypeAlias

from cli.history import ABSENT, History, Kind
from grid.packing.versions import Version

Has: TypeAlias = Callable[[str, Version], bool]
"""Says whether the shell's file for an absolute path has this version, which may be `ABSENT`."""


def settle(history: History, has: Has, known: Container[str] | None = None) -> list[str] | None:
    """Settle the announcements for the paths that are `known`, or all, and save the record.

    Return the needless backups that the uploads have left, or None if there were no announcements.
    """
    record = history.record
    rows = [row for job in history.attempts for row in record.of_job(job, Kind.ANNOUNCED)]
    needless: list[str] = []
    for row in rows:
        path, before = os.fsdecode(row.path), row.result_version
        if known is not None and path not in known:
            continue
        if not has(path, before):
            backups = _backups(path, before, has)
            if history.shared(path) == row.in_doubt():
                has_arrived = has(path, row.version)
                # A retry from a snapshot in the middle of the batch gets only this first row.
                record.add(row.in_doubt()._replace(kind=Kind.UPLOAD))
                if has_arrived:
                    # The shell may have written the same content itself, after its last snapshot.
                    number = max(history.receipt, row.number)
                    history.add(path, Kind.UPLOAD, row.version, number=number)
            # As uploads that the user lacks, these never come home.
            for backup in backups:
                history.add(backup, Kind.UPLOAD, before)
            needless += backups
        record.withdraw(row)
    record.save()
    return needless if rows else None


def _backups(path: str, before: Version, has: Has) -> list[str]:
    """Return the shell's last backup of a file, if it has just the content that was shared.

    The upload would have dropped that backup, but had no time to.
    """
    if before == ABSENT:
        return []
    names = (f"{path}.~{number}~" for number in itertools.count(1))
    existing = [*itertools.takewhile(lambda name: not has(name, ABSENT), names)]
    return [name for name in existing[-1:] if has(name, before)]
