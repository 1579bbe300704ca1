"""Remembers the files that this machine has sent into shells with `--file`.

To its job, such a file is output. If it came home unchanged, it would replace the edits that the
user has made here since.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

from cli.download import Packs
from grid.ipc.answers.following import File
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import Client
from grid.peer.home import Home
from grid.storage.disk import write_file

FILE: Final = "sent-into-shells.json"
SENT_MAX: Final = 20_000
"""An older file comes home like any output, and the one that it replaces is kept aside."""


class Sent(NamedTuple):
    """One sending of a file. Its `name` is relative to the shell's folder."""

    job: str
    name: str
    size: int
    digest: str


def remember(home: Home, files: Iterable[Sent]) -> None:
    """Add these files. Errors of the disk are ignored."""
    with suppress(OSError):
        latest = [*_recall(home), *files][-SENT_MAX:]
        write_file(home.path / FILE, msgspec.json.encode(latest))


def changed(home: Home, client: Client, job: Description, files: Iterable[File]) -> Iterator[File]:
    """Yield a shell's output files, except those that are as they were last sent."""
    latest = {sent.name: sent for sent in _recall(home) if sent.job in (job.id, job.reuses)}
    packs = Packs(client, job.id)
    for file in files:
        if (sent := latest.get(file.name)) and sent.size == file.size:
            digest = blake3()
            for body in packs.bodies(file):
                digest.update(body)
            if digest.hexdigest() == sent.digest:
                continue
        yield file


def _recall(home: Home) -> list[Sent]:
    try:
        return msgspec.json.decode((home.path / FILE).read_bytes(), type=list[Sent])
    except (OSError, msgspec.DecodeError):
        return []
