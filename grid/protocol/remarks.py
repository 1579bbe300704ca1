"""Keeps the facts about a job that its user must see with its state, in the job's log.

Each remark is a note (a key and a value). Lists of
jobs show its code, and the job's status and summary show its text.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dht.core.identity import short_id
from grid.ipc.answers.jobs import ONE_MACHINE_REMARK, SNAPSHOT_REMARK, Remark
from grid.protocol import restarts

_PREFIX: Final = "remark "
RESTARTED: Final = "restarted"
UNRESERVED: Final = "without-resources"
WITHOUT_SHARES: Final = "without-shared-folders"
FAILED_ONCE: Final = "failed-once"
SNAPSHOT: Final = SNAPSHOT_REMARK
NO_SNAPSHOT: Final = "no-snapshot"
"""These two are no notes. The leader of a resumable job adds one while a program is unfinished."""
ONE_MACHINE: Final = ONE_MACHINE_REMARK
"""This is no note either. `grid.scheduler.one_machine` adds it."""
UNLISTED: Final = SNAPSHOT, ONE_MACHINE
"""Lists of jobs leave these out, because they need no attention."""
QUEUED_AGAIN: Final = ". It is queued again"
"""The start of the part of `FAILED_ONCE` that no longer holds once the job has ended."""


def key(code: str) -> str:
    """Return the key of a remark's note. An empty value withdraws the remark."""
    return _PREFIX + code


def of(notes: Mapping[str, bytes]) -> list[Remark]:
    """Return the remarks among the notes of a job's log."""
    texts = {
        code: notes.get(key(code), b"").decode(errors="replace")
        for code in (FAILED_ONCE, UNRESERVED, WITHOUT_SHARES)
    }
    texts[RESTARTED] = restarts.summary(restarts.read_note(notes))
    return [Remark(code, text) for code, text in texts.items() if text]


def failed_once(job: bytes, what: str, machine: str, folders: str, error: str) -> str:
    """Return the text of `FAILED_ONCE`. `what` is the program, such as "the script"."""
    return (
        f"{what} has failed on {machine}, which doesn't share {folders}: {error}"
        f"{QUEUED_AGAIN} for a machine that does. "
        f"To accept the failure and end the job, type: grid cancel {short_id(job)}"
    )
