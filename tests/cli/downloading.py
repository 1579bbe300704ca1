"""Calls the download as for a job that was submitted a moment ago, and was sent no file."""

from __future__ import annotations

from pathlib import Path

from cli import download
from cli.history import History, Originals, Record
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
