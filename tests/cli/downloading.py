"""Calls the download as for a job that was submitted a moment ago, and was sent no file."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from blake3 import blake3

from cli import download
from cli.history import History, Originals, Record
from grid.ipc.answers.following import File
from grid.packing.versions import stamps


def just_submitted(job, folder):
    record = Record()
    paths = map(str, Path(folder).resolve().rglob("*"))
    record.add_submission(job, Originals(str(folder), unsent=stamps(paths)))
    return History(record, job)


def fetch(client, job, files, into, *arguments, history=None, **options):
    history = history or just_submitted(job, into)
    download.fetch(client, job, files, into, *arguments, history=history, **options)


def fetch_in_place(client, job, files, script, arguments):
    history = just_submitted(job, Path.cwd().parent)
    download.fetch_in_place(client, job, files, script, arguments, history=history)


def offered(contents: dict[str, tuple[int, str]]) -> tuple[Any, str, list[File]]:
    """Return a client, a job and its files, which have these modes and texts by their names."""
    bodies = {name: text.encode() for name, (_, text) in contents.items()}
    client = SimpleNamespace(
        home="", stream=lambda _, job, name, **where: [("", {}, bodies[name])], call=mock.Mock()
    )
    files = [
        File(name=name, size=len(body), mode=contents[name][0], blob=blake3(body).hexdigest())
        for name, body in bodies.items()
    ]
    return client, "job", files
