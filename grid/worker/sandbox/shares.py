"""Resolves the folders that `--share` shows to jobs, and checks that their file servers answer.

A call on a dead NFS mount never returns. The peer therefore looks at each share in a thread of its
own, which it can abandon, so that one dead share delays nothing else.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from grid.ipc.shares import split
from grid.platform import mount_table
from grid.platform.features import KERNEL_VERSION
from grid.worker.sandbox.mount_guard import is_within
from grid.worker.sandbox.mounts import Kind, Mount, resolve

ANSWER_S: Final = 2.0
"""A share counts as unanswered after this time. One that is merely slow loses nothing by that,
because a sandbox gets it as soon as it answers (see `mount_guard.py`).
"""
RESOLVE_S: Final = 10.0
"""The time for which a starting peer waits to learn where its shares lead."""
COPYING_KERNEL: Final = 5, 3
"""The first version of Linux on which later mounts can be copied into a sandbox."""


class Share:
    """One value of `--share`, with an absolute path (see `grid.ipc.shares`)."""

    def __init__(self, text: str) -> None:
        self.text = text
        plain, self.owner = split(text)
        self.typed_path = plain.removesuffix(":rw")
        self.is_writable = plain.endswith(":rw")
        kind = Kind.WRITABLE if self.is_writable else Kind.READ_ONLY
        self.mounts = [Mount(self.typed_path, kind)]
        """The symbolic links in the share's path, and then the folder itself."""
        self._lookup = threading.Thread()
        self._asked_s = 0.0

    @property
    def path(self) -> str:
        """The folder to which the share leads."""
        return self.mounts[-1].path

    def is_for(self, owner: str) -> bool:
        """Return whether the jobs of the owner with this id in hex get the share."""
        return owner.startswith(self.owner)

    def ask(self) -> None:
        """Send the file server a request in the background, unless one is under way."""
        if not self._lookup.is_alive():
            lookup = threading.Thread(target=self._look, daemon=True)
            lookup.start()
            self._lookup, self._asked_s = lookup, time.monotonic()

    def answers(self) -> bool:
        """Wait for the request of `ask`, and return False if it has not ended in time."""
        self._lookup.join(self._asked_s + ANSWER_S - time.monotonic())
        return not self._lookup.is_alive()

    def _look(self) -> None:
        # Unlike `stat`, this call is never answered from a cache, and it wakes the automounter.
        with suppress(OSError):
            os.statvfs(self.path)


def resolved(texts: Iterable[str]) -> tuple[Share, ...]:
    """Return the shares for these values of `--share`. This blocks for up to `RESOLVE_S`.

    Symbolic links are followed only here, before any job could have changed them. A share that
    doesn't answer is assumed to have none.
    """
    shares = tuple(map(Share, texts))
    resolved_mounts: dict[Share, list[Mount]] = {}

    def follow(share: Share) -> None:
        resolved_mounts[share] = resolve(*share.mounts[0])

    threads = [threading.Thread(target=follow, args=[share], daemon=True) for share in shares]
    due_s = time.monotonic() + RESOLVE_S
    for thread in threads:
        thread.start()
    for share, thread in zip(shares, threads, strict=True):
        thread.join(due_s - time.monotonic())
        share.mounts = resolved_mounts.get(share, share.mounts)
    return shares


def unanswered(shares: tuple[Share, ...]) -> tuple[str, ...]:
    """Return the paths of the shares whose servers are silent. This blocks for up to `ANSWER_S`."""
    for share in shares:
        share.ask()
    return tuple(share.path for share in shares if not share.answers())


def unseen_mounts(shares: Iterable[Share]) -> list[tuple[str, str]]:
    """Return a warning and a hint for each automounter whose later mounts this kernel hides."""
    if KERNEL_VERSION >= COPYING_KERNEL:
        return []
    folders = [share.path for share in shares]
    return [
        (
            f"before Linux 5.3, a job can't read what is mounted in {each.path} after its start",
            "name each folder that jobs need in a --share of its own",
        )
        for each in mount_table.read()
        if each.kind == "autofs" and any(is_within(each.path, folder) for folder in folders)
    ]


def job_warnings(shares: Iterable[Share], silent: Sequence[str]) -> tuple[str, ...]:
    """Return a warning for each place whose files may look missing in a sandbox that starts now.

    A failed access is not enough, because `os.path.exists` and `test -e` take any error for a
    missing file. `silent` lists the shares that don't answer.
    """
    warnings = [f"{warning}: {hint}" for warning, hint in unseen_mounts(shares)]
    if silent and not _can_make_accesses_wait():
        risk = "so its files may look missing: check its server"
        warnings += [f"{path} doesn't answer, {risk}" for path in silent]
    return tuple(warnings)


def _can_make_accesses_wait() -> bool:
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR))
    except OSError:
        return False
    return KERNEL_VERSION >= COPYING_KERNEL
