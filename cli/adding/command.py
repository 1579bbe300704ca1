"""Declares the options of `grid add`, checks them, and prints each host's result."""

from __future__ import annotations

import re
import shutil
from typing import Final

from msgspec.structs import replace

from cli.commands.members import RoleName
from cli.display.console import console
from cli.display.text import one_line
from cli.errors import FAILED, Exit, UsageError
from cli.options import JSON
from cli.parameters import Repeated, argument, option
from cli.peer_process.setting_flags import SettingFlags, rare
from cli.records import Added
from grid.ipc.control_client import ControlError
from grid.peer.home import parse_size

HOST: Final = re.compile(r"(ssh://)?\w[\w.@%+:\[\]\\-]*(?<!@)|[\[:][\da-fA-F:.\]]+", re.ASCII)
"""Matches a destination of `ssh`. Other characters are refused, because some versions of `ssh` pass
the name unquoted to the shell that runs `ProxyCommand`.
"""
OUTCOMES: Final = {
    "added": "joined the grid",
    "upgraded": "upgraded",
    "started": "its peer was stopped, and now runs this release",
    "changed": "its settings were changed",
    "current": "up to date",
    "skipped": "skipped, because it is this machine or was named before",
}


class AddFlags(SettingFlags, frozen=True):
    """The command line of `grid add`."""

    until: str | None = option(
        metavar="TIME", help="Always refused here. Borrow a machine with grid join."
    )
    hosts: Repeated = argument(
        metavar="HOST", help="Machines as you name them to ssh, such as ws1 or ada@ws2.example.org."
    )
    role: RoleName = rare(default=RoleName.member, help="The role of the machines that join.")
    same_owner: bool = rare(
        "--same-owner/--own-owner",
        default=True,
        help="Treat the machines that join, and their jobs, as your own.",
    )
    python: str | None = rare(
        metavar="PATH", help="Use this Python on the hosts (default: search for one)."
    )
    home: str | None = rare(
        metavar="DIR", help="Folder for each host's data (default: its $GRID_HOME)."
    )
    json: bool = JSON
    identify: bool = option(hidden=True)
    """Only print `release.identity`. The agent uses this to recognize a host's installation."""


def add(flags: AddFlags) -> None:
    """Install this release on other machines over SSH, and add them to the grid.

    Run it again to upgrade them, one at a time. The settings of grid join apply to each HOST.
    """
    from cli.adding.release import identity
    from cli.adding.rollout import Rollout

    if flags.identify:
        console.data(" ".join(map(str, identity())))
        raise Exit
    hosts = _checked_hosts(flags)
    if flags.until:
        raise UsageError(
            "--until can't be used with grid add, whose peers stay as services",
            "leave it out, or use grid join --until on that machine",
        )
    # Each host checks `--share` and `--memory` against its own folders and its own memory.
    replace(flags, share=None, memory=None).checked(is_change=True)
    if flags.memory not in (None, "all"):
        parse_size(str(flags.memory))
    settings = {name: getattr(flags, name) for name in SettingFlags.__struct_fields__}
    terms = {"role": flags.role.value, "same_owner": flags.same_owner}
    rollout = Rollout(settings, terms, flags.python, flags.home)
    failed = []
    for result in rollout.run(hosts):
        _report(result)
        if result.problem is not None:
            failed.append(result.host)
    if failed:
        console.say(f"{len(failed)} of {len(hosts)} failed: {' '.join(failed)}", "red")
        raise Exit(FAILED)


def _checked_hosts(flags: AddFlags) -> list[str]:
    """Return the hosts without repetitions. Raises ControlError if `ssh` can't be run for them."""
    # A list in a file that was saved on Windows has a byte order mark and carriage returns.
    hosts = list(dict.fromkeys(host.strip("\ufeff\r") for host in flags.hosts or ()))
    if not hosts:
        raise UsageError("no host was named", "grid add HOST...")
    for host in hosts:
        if not HOST.fullmatch(host):
            hint = "name each machine as you do for ssh, such as ws1 or ada@ws2.example.org"
            raise UsageError(f"{host!r} is not a host name", hint)
    if flags.name and len(hosts) > 1:
        raise UsageError("--name would give several machines the same name", "add them one by one")
    if flags.python and not re.fullmatch(r"[\w~/.][\w/.+@-]*", flags.python):
        raise UsageError(
            f"--python {flags.python!r} is not a plain path",
            "make a symbolic link to it whose path has only letters, digits and / . _ + @ -, "
            "and give that path",
        )
    if shutil.which("ssh") is None:
        raise ControlError("no-ssh", "there is no ssh on PATH", "install OpenSSH's client")
    return hosts


def _report(result: Added) -> None:
    """Print the result of one host."""
    if console.json:
        console.record(result)
        return
    if problem := result.problem:
        console.fail(replace(problem, message=f"{result.host}: {problem.message}"))
    else:
        console.say(f"{result.host}: {OUTCOMES[result.outcome]}", "green")
    for note in result.notes:
        console.warn(f"{result.host}: {one_line(note)}")
