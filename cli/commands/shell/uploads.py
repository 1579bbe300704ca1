"""Sends the files of `grid shell JOB --file` into a running shell job."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from cli.commands.shell.visit import JobEnded, Visit
from cli.display.console import console
from cli.display.text import clean, short
from cli.errors import UsageError
from cli.history import History, Kind
from cli.submitting import folders
from grid.ipc import terminal
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.control_client import Client, ControlError
from grid.ipc.phrases import first_few
from grid.packing import credentials, dotfiles, inputs
from grid.packing.versions import Version, chunks_of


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
        with contextlib.closing(channel):
            for name, path in names.items():
                console.busy(f"Sending {name}")
                _send_file(channel, name, path, history)
    except (ChannelClosed, JobEnded):
        text = "the shell has ended or can't be reached, and has not got all files"
        raise ControlError("unreachable", text, f"see: grid status {short(visit.job)}") from None
    finally:
        history.record.save()
    console.say(
        f"Sent to the shell {short(visit.job)} on {clean(machine)}: {first_few([*names], 5)}"
    )


def _send_file(channel: Channel, name: str, path: str, history: History) -> None:
    """Send one file. The shell keeps the old content, unless that is the shared version."""

    def sending() -> Iterator[bytes]:
        for piece in chunks_of(path):
            channel.send(terminal.Input(), piece)
            yield piece

    channel.send(terminal.File(os.fsencode(name), os.stat(path).st_mode & 0o777))
    version = Version.of(sending())
    channel.send(terminal.Input())
    answer, body = channel.receive()
    if answer.status:
        text = f"{name} can't be written in the shell: {clean(os.fsdecode(bytes(body)))}"
        raise ControlError("upload", text, "remove what is in its way there, and send it again")
    backup = bytes(body)
    history.receipts = answer.receipts
    shared = history.shared(path)
    history.add(path, Kind.UPLOAD, version)
    # A job's process can't compute our digests, so the comparison is made here.
    if shared and shared.size == answer.backup_bytes:
        channel.send(terminal.ReadBackup())
        if Version.of(iter(lambda: bytes(channel.receive()[1]), b"")) == shared.version:
            channel.send(terminal.DropBackup())
            channel.receive()
            return
    if backup:
        console.warn(
            f"{name} had been changed in the shell. That version is kept there as "
            f"{clean(os.fsdecode(backup))}"
        )
