"""Adds the packages of `grid shell JOB --with` to a running shell job.

The shell lists its packages. This machine chooses the missing ones, as for a new job. The shell's
host installs those (`grid.peer.shells.installing`), and the shell copies them into its own layer.
"""

from __future__ import annotations

import contextlib
import tarfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from cli.commands.shell.visit import JobEnded, Visit
from cli.display.console import console
from cli.display.text import clean, short
from cli.submitting import folders
from grid.ipc import terminal
from grid.ipc.answers.watching import Place
from grid.ipc.channel import Channel
from grid.ipc.control_client import Client, ControlError
from grid.ipc.errors import PackError
from grid.ipc.phrases import command, first_few

if TYPE_CHECKING:
    from grid.packing.packages.choose import Choice


def add(visit: Visit, requirements: Sequence[str]) -> None:
    """Add packages, and change none that the shell has. Raises ControlError or PackError."""
    # This import would slow down every return to a shell.
    from grid.packing.packages import additions

    id_ = short(visit.job)
    try:
        channel, machine = visit.enter()
        with contextlib.closing(channel):
            channel.send(terminal.ListPackages())
            console.busy("Choosing the packages")
            choice = additions.choose(requirements, channel.receive()[0], console.busy)
            if not choice.packages:
                console.say(f"The shell {id_} has {first_few(requirements, 5)} already")
                return
            console.busy(f"Installing the packages on {clean(machine)}")
            answer = _install(visit, channel, choice)
            if answer.is_index_error:
                answer = _install(visit, channel, additions.without_indexes(choice))
    except (ConnectionError, JobEnded, msgspec.DecodeError):
        text = "the shell has ended or can't be reached, and has not got the packages"
        raise ControlError("unreachable", text, f"see: grid status {id_}") from None
    if answer.error:
        text = f"the packages can't be added on {clean(machine)}: {clean(answer.error)}"
        raise ControlError("environment", text, "the shell goes on without them")
    folders.remember_packages(visit.home, visit.job, requirements)
    names = [f"{each.name} {each.version}".strip() for each in choice.packages]
    console.say(f"Added to the shell {id_} on {clean(machine)}: {first_few(names, 5)}")


def restore(visit: Visit, earlier_job: str) -> None:
    """Give a retried shell the packages that this machine had added to `earlier_job`, once."""
    if folders.packages_of(visit.home, visit.job):
        return
    for folder, requirements in folders.packages_of(visit.home, earlier_job):
        try:
            with contextlib.chdir(folder):
                add(visit, requirements)
        except (ControlError, PackError, OSError):
            options = (word for text in requirements for word in ("--with", text))
            line = command("grid", "shell", short(visit.job), *options)
            console.warn(f"the shell lacks packages that it had before. To add them: {line}")


def _install(visit: Visit, shell: Channel, choice: Choice) -> terminal.Installed:
    """Have the host install the packages, and the shell copy them while the host shows them."""
    with _packed(visit, choice) as path, Client.open(visit.home.path) as client:
        client.ask(Place, "enter", job=visit.job, stage=None, index=None, installs=True)
        with client.detach() as host, host.makefile("rb") as lines, path.open("rb") as file:
            host.setblocking(True)  # noqa: FBT003
            host.sendall(terminal.SHIPMENT_SIZE.pack(path.stat().st_size))
            host.sendfile(file)
            line = lines.readline(terminal.ANSWER_BYTES_MAX)
            answer = msgspec.json.decode(line, type=terminal.Installed)
            if answer.error:
                return answer
            shell.send(terminal.AddPackages(answer.environment))
            return terminal.Installed("", shell.receive()[1].decode(errors="replace"))


@contextlib.contextmanager
def _packed(visit: Visit, choice: Choice) -> Iterator[Path]:
    """Yield a tarball with the version of Python, the lock, and the wheels to send."""
    from cli.commands.submit import staging_folder
    from grid.packing.packages.shipment import ship

    with staging_folder(visit.home.staging) as staging:
        # The host's default index is unknown, so only PyPI's packages count as public.
        shipment = ship(choice, staging, peers_index=lambda: "")
        (staging / "python").write_text(shipment.python)
        (staging / "lock").write_text(shipment.lock or "", "utf-8")
        with tarfile.open(staging / "sent.tar", "w", format=tarfile.GNU_FORMAT) as tar:
            for file in staging / "python", staging / "lock", *map(Path, shipment.wheels):
                tar.add(file, file.relative_to(staging))
        yield staging / "sent.tar"
