"""Sends the files of `grid shell JOB --file` into a running shell job."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from cli.commands.shell.uploader import Uploader
from cli.commands.shell.visit import JobEnded, Visit
from cli.display.console import console
from cli.display.progress import Transfer
from cli.display.text import clean, short
from cli.errors import UsageError
from cli.history import History
from cli.submitting import folders
from grid.ipc.channel import ChannelClosed
from grid.ipc.control_client import Client, ControlError
from grid.ipc.phrases import first_few
from grid.packing import credentials, dotfiles, inputs


def send(visit: Visit, specs: Sequence[str]) -> None:
    """Send the files, folders or patterns `specs`. Raises ControlError or PackError."""
    notes: list[str] = []
    located = [(spec, Path.cwd()) for spec in specs]
    gate = credentials.Gate(located)
    paths = inputs.find(located, Path.cwd(), notes, gate).values()
    notes += dotfiles.about_withheld([*gate.withheld])
    for note in notes:
        console.alert(note)
    # The user may have moved to another folder of the project since the submission.
    folder = folders.of_job(visit.home, visit.job)
    if not (folder and Path.cwd().is_relative_to(folder)):
        folder = os.getcwd()
    names = {os.path.relpath(path, folder): path for path in paths}
    if outside := [name for name in names if name.startswith("../")]:
        raise UsageError(
            f"{outside[0]} is outside the shell's folder", f"copy it into {folder}, and send that"
        )
    with Client.open(visit.home.path) as client:
        history = History.of(visit.home.path, client, visit.job)
    try:
        channel, machine = visit.enter()
        uploader = Uploader(channel, history, console.warn)
        with contextlib.closing(channel):
            # The receipts show which earlier uploads a retried shell has.
            uploader.inspect("")
            with uploader.transferring(folder):
                for path in uploader.announced([*names.values()]):
                    name = os.path.relpath(path, folder)
                    size = os.path.getsize(path)
                    uploader.send(name, path, partial(_show, name, size, Transfer(size)))
    except (ChannelClosed, JobEnded):
        text = "the shell has ended or can't be reached, and has not got all files"
        raise ControlError("unreachable", text, f"see: grid status {short(visit.job)}") from None
    console.say(
        f"Sent to the shell {short(visit.job)} on {clean(machine)}: {first_few([*names], 5)}"
    )


def _show(name: str, size: int, transfer: Transfer, sent: int) -> None:
    console.busy(f"Sending {name}: {transfer.text(max(size - sent, 0))}")
