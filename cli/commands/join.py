"""Implements `grid join`, which runs this machine's peer.

The peer keeps its keys, settings and data in a folder called its home. To join an existing grid, it
needs an invite, which is a secret token from a member of that grid.

By default the peer runs in this process, and a terminal shows its log above a live overview of the
grid. With `--detach` or `--service`, the command starts another `grid join` process in the
background, and returns when that process is ready. `cli.peer_process` does the work, and
declares the options that `grid set` has too.
"""

from __future__ import annotations

import getpass
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from msgspec.structs import replace

from cli.display.console import console, is_terminal
from cli.display.ready import announce
from cli.errors import UsageError
from cli.options import JSON
from cli.parameters import Repeated, argument, option
from cli.peer_process.join_options import (
    as_arguments,
    check_ports,
    checked_code,
    checked_invite,
)
from cli.peer_process.migrating import open_migrated
from cli.peer_process.setting_flags import SettingFlags, network, rare
from cli.peer_process.spawn import detach
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import command
from grid.peer.home import ALWAYS, IF_ALONE, NEVER, Home, JoinOptions
from grid.peer.rest.times import in_words
from grid.transport.codes.code import resembles_code


class JoinFlags(SettingFlags, frozen=True):
    """The command line of `grid join`: a machine's settings, and the way in which it joins."""

    words: Repeated = argument(
        metavar="INVITE",
        help="The text that grid invite prints on a member, or the words from grid invite "
        "--short. Use - to read it from stdin, where other users can't see it.",
    )
    detach: bool = option("--detach", "-d", help="Run in the background.")
    service: bool = option(
        help="Run in the background, now and whenever this machine starts (systemd)."
    )
    wait: bool = network(
        help="If no member answers, wait for one to dial this machine with grid admit."
    )
    home: Path | None = rare(
        metavar="DIR", help="Folder for this peer's data (default: $GRID_HOME)."
    )
    new_identity: bool = rare(
        help="Give this machine a new identity. Use it if the disk was copied from another member."
    )
    as_service: bool = option(hidden=True)
    """True in the process that systemd starts. `--service` only installs the unit for it."""
    throwaway: bool = option(hidden=True)
    """True for a peer of a local grid, which ends with the command that started it."""
    invites: str | None = option(hidden=True)
    """Passes `JoinOptions.invites` on to the background process."""
    json: bool = JSON


def join(flags: JoinFlags) -> None:
    """Add this machine to a grid.

    Without an INVITE, the machine rejoins its grid, or starts a new grid if it has none.

    The settings, except --until, are remembered. grid set changes them.
    """
    if flags.slots == 0:
        raise UsageError("--slots must be at least 1", "to run no tasks here, use --no-work")
    # 1. Check the options. `invite` is the text that the user gave. If it consists of the words
    # from `grid invite --short`, `code` is set, and the real invite has yet to be fetched.
    invite = _invite_or_code(flags.words)
    code = checked_code(invite)
    # `invite` is the one that this machine joins with, whereas `invites` says when the started peer
    # prints one for the next machine: always with `--json`, and otherwise while it is the only
    # member. A service never does, because others may read its journal. With `next_invite`, the
    # peer prints another when that one has been used.
    invites = ALWAYS if console.json else IF_ALONE
    options = replace(
        flags.checked(is_service=flags.service),
        invite=None if code else checked_invite(invite),
        wait=flags.wait,
        invites=NEVER if flags.as_service else flags.invites or invites,
        next_invite=not console.json,
        throwaway=flags.throwaway,
    )
    home = open_migrated(flags.home, may_be_copy=flags.new_identity)
    if options.metrics:
        # The port may be taken by this home's own peer. Locking first reports that the peer is
        # running, which is more useful than a busy port.
        with home.lock():
            check_ports(home, JoinOptions(metrics=options.metrics))
    if (flags.via or flags.wait) and not (invite or home.joined):
        option_text = command("--via", flags.via[0]) if flags.via else "--wait"
        raise UsageError(
            f"this machine is in no grid yet, so {option_text} needs an invite",
            f"type grid invite on a member, and then here: grid join -d {option_text} - <<<INVITE",
        )
    # 2. Exchange a code for its invite, and deal with the home's earlier membership or identity.
    if code is not None:
        from cli.peer_process.short_code import with_invite

        options = with_invite(
            options, code, home, new_identity=flags.new_identity, service=flags.service
        )
    elif invite and home.joined:
        _prepare_for_invite(home, invite, flags.new_identity)
    if flags.new_identity:
        from grid.peer.members.membership import take_new_identity

        with home.lock():
            take_new_identity(home, invited=invite is not None)
            home.record_machine()
    # 3. Start the peer, which normally redeems the invite itself. With `--wait`, or in the
    # foreground of a terminal, this command joins first, and may wait for a member to dial in.
    joins_in_terminal = invite and is_terminal(sys.stderr) and not (flags.detach or console.json)
    if (flags.wait or joins_in_terminal) and not flags.service:
        from cli.peer_process.waiting import join_or_wait

        options = join_or_wait(home, options)
    _start(home, options, flags)


def _prepare_for_invite(home: Home, invite: str, new_identity: bool) -> None:
    """Forget a membership that has ended, and warn if a current one overrides the invite's role.

    Raises ControlError if the peer is running. The error then says which grid the machine is in.
    """
    from dht.core.invite import Invite
    from grid.peer.members.membership import forget_if_out, identity_of, read, role_despite

    with ExitStack() as stack:
        try:
            stack.enter_context(home.lock())
        # The running peer holds the lock.
        except ControlError as error:
            saved = read(home, identity_of(home))
            invite_grid = Invite.decode(invite).grid
            if saved is None:
                raise
            membership, _addresses = saved
            if membership.grid == invite_grid:
                message = "this machine is in that grid already, and its peer is running"
                raise ControlError(error.code, message, "see: grid status") from None
            raise ControlError(
                error.code,
                f"this home belongs to grid {membership.grid.hex()[:8]}, but the invite is for "
                f"grid {invite_grid.hex()[:8]}",
                "type grid leave --forget, and use the invite again. To be in both: --home DIR",
            ) from None
        forget_if_out(home)
        # `role_despite` names the role that the machine keeps in place of the invite's, if any.
        if not new_identity and (role := role_despite(home, invite)):
            console.warn(
                f"this machine is in that grid already, and keeps its role ({role}) and "
                "its owner. To take those of the invite, type grid leave, and then: "
                "grid join -d --new-identity - <<<INVITE"
            )


def _start(home: Home, options: JoinOptions, flags: JoinFlags) -> None:
    """Run the peer as a service, in the background, or in this process."""
    if flags.service:
        from cli.peer_process.service import install

        announce(
            install(home, options),
            " in the background, and again after each reboot. Stop it: grid leave",
        )
    elif flags.detach:
        until = f" until {in_words(options.until_s, time.time())}" if options.until_s else ""
        announce(
            detach(home, as_arguments(options), options.invite),
            f" in the background{until} (log: {home.log}). Stop it: grid leave",
        )
    else:
        from cli.peer_process.foreground import run_peer

        run_peer(home, options)


def _invite_or_code(words: Repeated) -> str | None:
    """Return the text that the user gave as arguments, on stdin or at the prompt."""
    if not words:
        return None
    text = " ".join(words)
    if text == "-":
        prompt = "Paste the invite, or type the code (it stays hidden): "
        text = (getpass.getpass(prompt) if sys.stdin.isatty() else sys.stdin.readline()).strip()
        if not text:
            raise UsageError(
                "there is no invite on stdin", "pipe one in: grid invite | ssh HOST grid join -d -"
            )
    # A code needs no such warning, because it is spent within seconds.
    elif text and is_terminal(sys.stderr) and not resembles_code(text):
        console.note(
            "Other users of this machine can see that invite. Next time: grid join -d - <<<INVITE"
        )
    return text
