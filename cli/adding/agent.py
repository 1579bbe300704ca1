"""The part of `grid add` that runs on a host, and joins it to the grid or upgrades its peer.

`grid add HOST` involves three programs:

1. `rollout.py` runs on the user's machine, and connects to the host with SSH.
2. `bootstrap.py` installs the user's release of peergrid on the host.
3. This module runs from that installation. `OWN` and `sys.executable` therefore belong to the new
   release, while a running peer may belong to any installation. `_enrol` has the main steps.

`tell` and `ask` send messages over the SSH session to `rollout.py`, and `ask` waits for the answer.
The peer is started and restarted with the ordinary commands, `grid join` and `grid set`. If a
restart fails, the earlier installation's peer is started again.

Machines may share a home directory and yet be upgraded one at a time, so each has its own link:

    ~/.local/bin/grid                        a script (`LAUNCHER`) that follows this machine's link
    ~/.local/share/peergrid/machines/HOST    the link to the release that HOST runs
    ~/.local/share/peergrid/releases/...     one virtual environment for each release
"""

from __future__ import annotations

import fcntl
import getpass
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil
from msgspec.structs import replace

from cli.adding.bootstrap import UNUSED, ask, tell
from cli.adding.rollout import INSTALLED, account
from cli.peer_process import service
from cli.peer_process.join_options import as_arguments
from cli.peer_process.setting_flags import SettingFlags
from grid import __version__
from grid.ipc.answers.machines import Trust
from grid.ipc.control_client import Client, ControlError, NoPeer
from grid.ipc.phrases import command
from grid.ipc.release import order
from grid.peer.home import NEVER, SAVED, Home, JoinOptions
from grid.peer.members.membership import identity_of, read
from grid.storage.disk import write_file
from grid.transport.join.failures import UNANSWERED

PROBE_S: Final = 30.0
"""The time limit for a helper program, such as `loginctl` or the user's login shell."""
OWN: Final = Path(sys.prefix)
"""The folder of the release that runs this module."""
LINKS: Final = OWN.parent.with_name("machines")
"""The folder that has a link from each machine's host name to the release that it runs."""
LAUNCHER: Final = b"""\
#!/bin/sh
# grid add wrote this file. Each machine that shares this home directory runs its own release.
links=~/.local/share/peergrid/machines
for program in "$links/$(uname -n)/bin/grid" ~/.local/bin/grid.before "$links"/*/bin/grid; do
    [ -x "$program" ] && exec "$program" "$@"
done
echo "peergrid is not installed in $links" >&2
exit 127
"""
SHELL_LIKE: Final = {"tcsh": "csh", "sh": "ksh", "dash": "ksh"}
"""uv doesn't know these login shells, so it is given a shell that reads the same startup file."""
HINTS: Final = dict.fromkeys(
    UNANSWERED,
    "open this machine's port to it, or give an address that it can dial with --via. If only this "
    "machine can dial, type there: grid join -d --wait - <<<INVITE, and here: grid admit HOST",
) | {
    "peer-failed": "type there: grid doctor",
    "home-foreign": "give it a folder on its own disk with --home DIR",
}
"""Replacements for the hints of errors, by code. The usual hints assume a user at the host."""


def _run_for_last_line(*words: str | Path) -> str:
    """Run a program, and return the last line of its output, or "" if it fails."""
    with suppress(OSError, subprocess.SubprocessError):
        options: Any = {"input": b"", "timeout": PROBE_S, "start_new_session": True}
        output = subprocess.check_output(words, stderr=subprocess.DEVNULL, **options)
        return os.fsdecode(output).strip().rpartition("\n")[2]
    return ""


def _login_variables() -> dict[str, str]:
    """Return the variables that the user has after logging in, such as PATH and GRID_HOME."""
    shell = os.environ.get("SHELL", "sh")
    # A command that ssh runs misses most of the shell's startup files, so we start an interactive
    # login shell. The first `print` ends any unfinished line from those files. csh accepts `-l`
    # only as its sole flag.
    dump = "import json, os; print(); print(json.dumps(dict(os.environ)))"
    flags = "-ic" if shell.endswith("csh") else "-ilc"
    line = _run_for_last_line(shell, flags, f"exec '{sys.executable}' -I -c '{dump}'")
    return dict(json.loads(line)) if line.startswith('{"') else {}


def _is_release(release_hash: str, since_s: float, *program: str | Path) -> bool:
    """Return whether a `grid` program has `release_hash`, and no file changed after `since_s`."""
    # `grid add --identify` prints the release's hash and the time of its files' latest change.
    program_release, _, changed_s = _run_for_last_line(*program, "add", "--identify").partition(" ")
    return program_release == release_hash and float(changed_s) <= since_s


def _run_grid(python: str, env: Mapping[str, str], *words: str, stdin: str = "") -> None:
    """Run `grid WORDS` from the installation of the interpreter `python`. Raises ControlError."""
    argv = [python, "-P", "-m", "cli", words[0], "--json", *words[1:]]
    env = {name: value for name, value in env.items() if name != "PYTHONPATH"}
    process = subprocess.run(argv, input=stdin, env=env, capture_output=True, text=True)
    if process.returncode:
        # With --json, the last line on stdout describes the error. A crash leaves only stderr.
        last_line = process.stdout.strip().rpartition("\n")[2] or "{}"
        crash = {"code": "peer-failed", "message": process.stderr.strip().rpartition("\n")[2]}
        raise ControlError(**json.loads(last_line).get("error", crash))


def _running_version(home: Home) -> str:
    """Return the version of the home's peer, or "" if that is not running."""
    with suppress(NoPeer), Client.open(home.path) as client:
        return client.peer_version()
    return ""


def _why_no_service(home: Home) -> str:
    """Return why the peer can't run as a service that outlasts this login, or "" if it can."""
    try:
        service.check_available()
    except ControlError:
        return "it has no systemd user session. After each reboot, type there: grid join -d"
    # systemd ends a user's services at logout, unless "lingering" is enabled for that user.
    user = getpass.getuser()
    _run_for_last_line("loginctl", "--no-ask-password", "enable-linger")
    lingers = _run_for_last_line("loginctl", "show-user", user, "--property=Linger") == "Linger=yes"
    return (
        ""
        if lingers or service.unit_path(home).exists()
        else "lingering is off, so a service would stop at logout. For a service, type there: "
        f"sudo loginctl enable-linger {command(user)}; grid leave; grid join --service"
    )


def _start(home: Home, options: JoinOptions, invite: str) -> None:
    """Start the peer, as a service if possible. Raises ControlError.

    `invite` is "" if the host is a member already.
    """
    no_service_reason = _why_no_service(home)
    # `as_arguments` puts "-" in place of the invite, which is read from stdin. With
    # `invites=NEVER`, the new peer doesn't print an invite of its own for further machines.
    words = [
        "-d" if no_service_reason else "--service",
        *as_arguments(replace(options, invite=invite, invites=NEVER)),
    ]
    _run_grid(sys.executable, os.environ, "join", *words, stdin=invite)
    if no_service_reason:
        tell("note", text=f"its peer won't start again after a reboot, because {no_service_reason}")


def _update(home: Home, options: JoinOptions, release_hash: str, version: str) -> str:
    """Bring the running peer to this release and these settings, and return the outcome.

    `version` is the peer's. The outcome is `INSTALLED` if `rollout.py` postpones the restart.
    The peer keeps its variables, such as PATH and CUDA_VISIBLE_DEVICES. Raises ControlError.
    """
    # 1. Find out what must change. The lock file holds the peer's process id.
    lock = home.path / "lock"
    peer = psutil.Process(int(lock.read_text()))
    python = peer.cmdline()[0]
    env = peer.environ() | {"GRID_HOME": str(home.path)}
    # If the user has reinstalled peergrid since the peer started, the files on disk are new but the
    # peer still runs the old code. The lock file's time is that of the peer's start.
    is_current = python == sys.executable or _is_release(
        release_hash, lock.stat().st_mtime, python, "-P", "-m", "cli"
    )
    # `home.settle` completes options with the saved settings. Empty options thus give the peer's
    # present settings.
    new_settings, old_settings = (
        _saved_settings(home.settle(each, save=False)) for each in (options, JoinOptions())
    )
    has_same_settings = json.dumps(new_settings) == json.dumps(old_settings)
    # The answer comes when `rollout.py` finds the restart safe, or is False if it is postponed.
    if not (is_current and has_same_settings) and not ask("restart", version=version):
        return INSTALLED
    # 2. Upgrade. `grid set --restart` replaces the peer with one of the installation that runs the
    # command. If that fails and leaves no peer, the old interpreter starts one again.
    start_flag = "--service" if service.unit_path(home).exists() else "-d"
    try:
        if not is_current:
            _run_grid(sys.executable, env, "set", "--restart")
    except ControlError as error:
        if not _running_version(home):
            _run_grid(python, env, "join", start_flag)
        message = f"{error.message}. It was not upgraded, and its earlier peer is running"
        raise ControlError(error.code, message, error.hint) from None
    _activate_release(release_hash)
    # 3. Change the settings. A peer that can't start with them returns to its old ones by itself.
    if not has_same_settings:
        _run_grid(
            sys.executable, env, "set", *as_arguments(JoinOptions(**_saved_settings(options)))
        )
    if not is_current:
        return "upgraded"
    return "current" if has_same_settings else "changed"


def _saved_settings(options: JoinOptions) -> dict[str, Any]:
    """Return those options that a peer saves for its next start, by name."""
    return {name: getattr(options, name) for name in SAVED}


def _is_used(release_folder: Path) -> bool:
    """Return whether any machine's link leads to this release, or another process runs it."""
    references = [str(link.resolve()) for link in LINKS.glob("*")]
    other_processes = (each for each in psutil.process_iter(["cmdline"]) if each.pid != os.getpid())
    references += [word for each in other_processes for word in each.info["cmdline"] or ()]
    return any(release_folder.name in each for each in references)


def _activate_release(release_hash: str) -> None:
    """Make `grid` run this release on this machine, and remove the release that it ran before."""
    # 1. Point this machine's link at the new release. Delete the old release if `grid add`
    # installed it and nothing uses it.
    link = LINKS / socket.gethostname()
    launcher = Path.home() / ".local/bin/grid"
    old_release = link.resolve()
    if old_release.name != OWN.name:
        LINKS.mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(f"../releases/{OWN.name}")
        if (
            old_release.exists()
            and old_release.parent.samefile(OWN.parent)
            and not _is_used(old_release)
        ):
            # Deleting may fail halfway, as on NFS. After the rename, `bootstrap.py` can't mistake
            # the remains for a whole installation.
            shutil.rmtree(
                old_release.rename(old_release.with_name(f".{os.getpid()}")), ignore_errors=True
            )
    # 2. Install the launcher as ~/.local/bin/grid.
    is_ours = launcher.exists() and launcher.read_bytes() == LAUNCHER
    # The user's own `grid` stays if it is this release. Any other is kept as `grid.before`.
    if not (is_ours or _is_release(release_hash, float("inf"), launcher)):
        launcher.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileNotFoundError):
            launcher.rename(launcher.with_name("grid.before"))
        write_file(launcher, LAUNCHER, 0o755)
    # 3. If `grid` is not on PATH, have uv add the launcher's folder in the shell's startup file.
    if shutil.which("grid") is None:
        shell = Path(os.environ.get("SHELL", "sh")).name
        variables = f"SHELL={SHELL_LIKE.get(shell, shell)}", f"UV_TOOL_BIN_DIR={launcher.parent}"
        _run_for_last_line("env", *variables, OWN / "bin/uv", "tool", "update-shell")
        os.environ["PATH"] = _login_variables().get("PATH", os.environ["PATH"])
    if not (grid_on_path := shutil.which("grid")) or not launcher.samefile(grid_on_path):
        tell("note", text=f"to type grid there, put {launcher.parent} first on its PATH")


def _enrol() -> str:
    """Join, start or update the host's peer, and return the outcome.

    The host is skipped if it is the machine that runs `grid add`, or was already handled under
    another name.

    Raises OSError, and ControlError if the host is in another grid, runs a newer release, or can't
    start its peer.
    """
    # The orders have the grid's id, the new release's hash, the peer's data folder (home) and its
    # settings.
    orders = ask("orders")
    os.environ.update(_login_variables())
    home_path = orders["home"] or os.environ.get("GRID_HOME")
    home = Home.open(home_path)
    if home_path:
        os.environ["GRID_HOME"] = str(home.path)
    # The same account on the same machine, with the default data folder, is the very peer from
    # which the user runs `grid add`.
    elif orders["account"] == account():
        return "skipped"
    # `is_change` checks the settings as `grid set` does.
    options = SettingFlags(**orders["settings"]).checked(is_change=True)
    # This is the pair (membership, known addresses), or None if the host needs an invite. The file
    # `home.out` marks a membership that has ended.
    stored_membership = (
        read(home, identity_of(home)) if home.joined and not home.out.exists() else None
    )
    if stored_membership and stored_membership[0].grid.hex() != orders["grid"]:
        raise ControlError(
            "other-grid",
            f"it is in another grid ({stored_membership[0].grid.hex()[:8]}), and was left alone",
            "to move it to this one, type there: grid leave --forget, and run this again",
        )
    # The answer is False if this `grid add` has already handled the peer.
    if stored_membership and not ask(
        "member", peer=identity_of(home).id.hex(), name=socket.gethostname()
    ):
        return "skipped"
    # Refuse a downgrade. `version` is "" if no peer is running, and `order` is a sort key.
    version = _running_version(home)
    launcher = Path.home() / ".local/bin/grid"
    installed = version or _run_for_last_line(launcher, "--version").removeprefix("grid ")
    if order(installed) > order(__version__):
        message = f"it runs the newer peergrid {installed}, and was left alone"
        raise ControlError("newer", message, "upgrade this machine first")
    if version:
        outcome = _update(home, options, orders["release"], version)
        if outcome == INSTALLED:
            return outcome
    else:
        # Link first, so that the user can type `grid doctor` there if the join fails.
        _activate_release(orders["release"])
        _start(home, options, "" if stored_membership else ask("invite"))
        outcome = "started" if stored_membership else "added"
    # Report a new member too, because `rollout.py` waits for its id to appear in the grid.
    if not stored_membership:
        ask("member", peer=identity_of(home).id.hex(), name=socket.gethostname())
    with Client.open(home.path) as client:
        # Add the machines of `--trust` to those that the peer trusts. The answer has a warning if
        # the host has no sandbox.
        if warning := client.ask(Trust, "trust", peers=options.trust).warning:
            tell("note", text=f"{warning}. For the remedy, type there: grid doctor")
    return outcome


def main() -> int:
    """Report the outcome, and return the exit status for `bootstrap.py`."""
    # After Ctrl-C, an earlier agent may still be restarting the peer. Agents therefore take turns,
    # by a lock that lasts until the process ends.
    with suppress(OSError):
        fcntl.flock(os.open(OWN.parent, os.O_RDONLY), fcntl.LOCK_EX)
    try:
        outcome = _enrol()
        tell("done", outcome=outcome)
        if outcome == INSTALLED:
            return 0
    except ControlError as error:
        tell(
            "failed", code=error.code, message=error.message, hint=HINTS.get(error.code, error.hint)
        )
    except (OSError, EOFError, psutil.Error) as error:
        tell("failed", code="os", message=str(error), hint="fix that, and run this again")
    # `UNUSED` makes `bootstrap.py` remove a new installation that no machine runs.
    return 0 if _is_used(OWN) else UNUSED


if __name__ == "__main__":
    sys.exit(main())
