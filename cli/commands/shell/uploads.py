"""Sends the files of `grid shell JOB --file` into a running shell job."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from blake3 import blake3

from cli.commands.shell import sent_files
from cli.commands.shell.visit import JobEnded, Visit
from cli.display.console import console
from cli.display.text import clean, short
from cli.errors import UsageError
from cli.submitting import folders
from grid.ipc import terminal
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import first_few
from grid.packing import inputs

PIECE_BYTES: Final = 256 << 10


def send(visit: Visit, specs: Sequence[str]) -> None:
    """Send the files, folders or patterns `specs`. Raises ControlError or PackError."""
    notes: list[str] = []
    paths = inputs.find([(spec, Path.cwd()) for spec in specs], Path.cwd(), notes).values()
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
    sent = []
    try:
        channel, machine = visit.enter()
        with contextlib.closing(channel):
            for name, path in names.items():
                console.busy(f"Sending {name}")
                sent.append(sent_files.Sent(visit.job, name, *_send_file(channel, name, path)))
    except (ChannelClosed, JobEnded):
        text = "the shell has ended or can't be reached, and has not got all files"
        raise ControlError("unreachable", text, f"see: grid status {short(visit.job)}") from None
    finally:
        sent_files.remember(visit.home, sent)
    console.say(
        f"Sent to the shell {short(visit.job)} on {clean(machine)}: {first_few([*names], 5)}"
    )


def _send_file(channel: Channel, name: str, path: str) -> tuple[int, str]:
    """Send one file, and return its size and hash."""
    size, digest = 0, blake3()
    with open(path, "rb") as file:
        channel.send(terminal.File(os.fsencode(name), os.fstat(file.fileno()).st_mode & 0o777))
        for piece in iter(partial(file.read, PIECE_BYTES), b""):
            channel.send(terminal.Input(), piece)
            size += len(piece)
            digest.update(piece)
    channel.send(terminal.Input())
    answer, body = channel.receive()
    if answer.status:
        text = f"{name} can't be written in the shell: {clean(os.fsdecode(bytes(body)))}"
        raise ControlError("upload", text, "remove what is in its way there, and send it again")
    if body:
        backup = clean(os.fsdecode(bytes(body)))
        console.warn(
            f"{name} had been changed in the shell. That version is kept there as {backup}"
        )
    return size, digest.hexdigest()
