"""Implements `grid join`, which runs this machine's peer.

The peer keeps its keys, settings and data in a folder called its home. To join an existing grid, it
needs an invite, which is a secret token from a member of that grid.

By default the peer runs in this process, and a terminal shows its log above a live overview of the
grid. With `--detach` or `--service`, the command starts another `grid join` process in the
background, and returns when that process is ready. This file declares the options, and
`cli.peer_process` does the work.
"""

from __future__ import annotations

import getpass
import sys
import time
from pathlib import Path
from typing import Annotated

import msgspec

from cli.display.console import console, is_terminal
from cli.display.ready import announce
from cli.errors import UsageError
from cli.options import Debug, Json
from cli.parameters import Argument, Option
from cli.peer_process.join_options import (
    as_arguments,
    check_metrics_port,
    checked_address,
    checked_advertised,
    checked_code,
    checked_gpus,
    checked_hours,
    checked_invite,
    checked_keep,
    checked_memory,
    checked_metrics,
    checked_name,
    checked_relay_rate,
    checked_shares,
    checked_size_or_zero,
    checked_until,
)
from cli.peer_process.migrating import open_migrated
from cli.peer_process.spawn import detach
from grid.peer.home import Home, JoinOptions, parse_remote, parse_size
from grid.peer.rest.times import in_words
from grid.transport.codes.code import resembles_code


class JoinFlags(msgspec.Struct, frozen=True):
    """The command line of `grid join`, with the fields in the order of the help."""

    words: Annotated[
        list[str] | None,
        Argument(
            metavar="INVITE",
            help=(
                "The text that grid invite prints on a member, or the words from grid invite "
                "--short. Use - to read it from stdin, where other users can't see it."
            ),
            show_default=False,
        ),
    ] = None
    via: Annotated[
        list[str] | None,
        Option(
            metavar="HOST[:PORT]",
            help=(
                "Also look for the grid at this member's address, such as a cloud VM's public one. "
                "Repeatable."
            ),
        ),
    ] = None
    wait: Annotated[
        bool,
        Option(
            "--wait",
            help="If no member answers, wait for one to dial this machine with grid admit.",
        ),
    ] = False
    listen: Annotated[
        str | None,
        Option(
            metavar="HOST:PORT",
            help=(
                "Listen on this address "
                "(default: all IPv4 and IPv6 addresses, on port 4743 or the next free one)."
            ),
        ),
    ] = None
    advertise: Annotated[
        list[str] | None,
        Option(
            metavar="HOST[:PORT]",
            help=(
                "Tell other machines to also try this address, such as a forwarded port. "
                'Repeatable. Use "" to advertise none.'
            ),
        ),
    ] = None
    relay: Annotated[
        bool | None,
        Option(
            "--relay/--no-relay",
            help="Forward traffic between members that can't reach each other (default: on).",
        ),
    ] = None
    relay_rate: Annotated[
        str | None,
        Option(
            metavar="SIZE",
            help="Bytes per second to forward for others, e.g. 5M (default: 0, which is no limit).",
        ),
    ] = None
    metrics: Annotated[
        str | None,
        Option(
            metavar="HOST:PORT",
            help=(
                "Serve Prometheus metrics, without authentication, e.g. at 127.0.0.1:9743 "
                "(default: off)."
            ),
        ),
    ] = None
    slots: Annotated[
        int | None,
        Option(
            metavar="N",
            min=1,
            max=4096,
            help="How many tasks to run at once (default: one per CPU core).",
        ),
    ] = None
    memory: Annotated[
        str | None,
        Option(metavar="SIZE", help="Memory that all tasks together may use, e.g. 8G."),
    ] = None
    gpus: Annotated[
        str | None,
        Option(
            metavar="LIST|all|none",
            help="Offer these GPUs to tasks, by number or UUID, e.g. 0,1 (default: none).",
        ),
    ] = None
    cores: Annotated[
        int | None, Option(metavar="N", min=1, help="Limit all jobs together to N CPU cores.")
    ] = None
    scratch: Annotated[
        str | None,
        Option(
            metavar="SIZE",
            help="Disk space for each job's working files (default: 90% of the free space).",
        ),
    ] = None
    processes: Annotated[
        int | None,
        Option(
            metavar="N",
            min=16,
            help="Limit on each job's processes and threads (default: 4096, plus 128 per core).",
        ),
    ] = None
    storage: Annotated[
        str | None,
        Option(
            metavar="SIZE",
            help="Disk space for grid://, e.g. 500G or 0 (default: 40% of the free space).",
        ),
    ] = None
    keep: Annotated[
        str | None,
        Option(
            metavar="TIME",
            help="How long to keep ended jobs and their files, e.g. 90d (default: 30d).",
        ),
    ] = None
    tag: Annotated[
        list[str] | None,
        Option(
            metavar="T", help="Tag this machine, so that jobs can select it with --tag. Repeatable."
        ),
    ] = None
    share: Annotated[
        list[str] | None,
        Option(
            metavar="PATH[:rw]",
            help=(
                "Let jobs read this folder, or also write it with :rw. Repeatable. "
                'Use "" to share nothing.'
            ),
        ),
    ] = None
    name: Annotated[
        str | None,
        Option(metavar="NAME", help="This machine's name in the grid (default: its host name)."),
    ] = None
    home: Annotated[
        Path | None,
        Option(metavar="DIR", help="Folder for this peer's data (default: $GRID_HOME)."),
    ] = None
    detach: Annotated[bool, Option("--detach", "-d", help="Run in the background.")] = False
    no_work: Annotated[
        bool | None,
        Option("--no-work/--work", help="Only submit and follow jobs; run no tasks here."),
    ] = None
    when_idle: Annotated[
        bool | None,
        Option(
            "--when-idle/--no-when-idle",
            help="Run tasks only while nobody uses this machine and it isn't on battery.",
        ),
    ] = None
    hours: Annotated[
        str | None,
        Option(
            metavar="FROM-TO",
            help="Run tasks only at these local times, e.g. 19:00-07:00 (default: off).",
        ),
    ] = None
    until: Annotated[
        str | None,
        Option(
            metavar="TIME",
            help="Hand everything over and leave by then, e.g. 4h, 17:30 or 2030-01-31T17:30.",
        ),
    ] = None
    discovery: Annotated[
        bool | None,
        Option(
            "--discovery/--no-discovery",
            help="Find the grid's machines on the local network by mDNS.",
        ),
    ] = None
    allow_network: Annotated[
        bool | None,
        Option("--allow-network/--no-network", help="Also run jobs that ask for the network."),
    ] = None
    trust: Annotated[
        list[str] | None,
        Option(
            metavar="PEER|all",
            help="Run this member's jobs even if there is no sandbox here. Repeatable.",
        ),
    ] = None
    new_identity: Annotated[
        bool,
        Option(
            "--new-identity",
            help=(
                "Give this machine a new identity. "
                "Use it if the disk was copied from another member."
            ),
        ),
    ] = False
    service: Annotated[
        bool,
        Option(
            "--service",
            help="Run in the background, now and whenever this machine starts (systemd).",
        ),
    ] = False
    as_service: Annotated[bool, Option("--as-service", hidden=True)] = False
    throwaway: Annotated[bool, Option("--throwaway", hidden=True)] = False
    json: Json = False
    debug: Debug = False

    def checked(self, invite: str | None) -> JoinOptions:
        """Return the peer's options. Raises ControlError if a value is invalid."""
        return JoinOptions(
            invite=invite,
            via=tuple(map(parse_remote, self.via or ())),
            wait=self.wait,
            listen=checked_address(self.listen),
            advertised=checked_advertised(self.advertise) if self.advertise else None,
            relay=self.relay,
            relay_bytes_per_s=checked_relay_rate(self.relay_rate),
            metrics=checked_metrics(self.metrics),
            slots=self.slots,
            cores=self.cores,
            processes=self.processes,
            scratch_bytes=parse_size(self.scratch) if self.scratch else None,
            storage_bytes=checked_size_or_zero(self.storage),
            memory_bytes=checked_memory(self.memory, refuses=False) if self.memory else None,
            keep_s=None if self.keep is None else checked_keep(self.keep),
            tags=tuple(self.tag) if self.tag else None,
            gpus=checked_gpus(self.gpus),
            shares=checked_shares(self.share) if self.share else None,
            name=checked_name(self.name),
            no_work=self.no_work,
            when_idle=self.when_idle,
            hours=checked_hours(self.hours),
            until_s=checked_until(self.until, self.service),
            discovery=self.discovery,
            allow_network=self.allow_network,
            trust=tuple(self.trust or ()),
            next_invite=not (self.as_service or console.json),
            throwaway=self.throwaway,
        )


def join(flags: JoinFlags) -> None:
    """Add this machine to a grid.

    Without an INVITE, the machine rejoins its grid, or starts a new grid if it has none.
    """
    invite = _invite_or_code(flags.words)
    code = checked_code(invite)
    options = flags.checked(None if code else checked_invite(invite))
    place = open_migrated(flags.home)
    check_metrics_port(place, options.metrics)
    if (flags.via or flags.wait) and not (invite or place.joined):
        typed = f"--via {flags.via[0]}" if flags.via else "--wait"
        raise UsageError(
            f"this machine is in no grid yet, so {typed} needs an invite",
            f"type grid invite on a member, and then here: grid join {typed} - <<<INVITE",
        )
    if code is not None:
        from cli.peer_process.short_code import with_invite

        options = with_invite(
            options, code, place, new_identity=flags.new_identity, service=flags.service
        )
    elif invite and place.joined:
        _prepare_for_invite(place, invite, flags.new_identity)
    if flags.new_identity:
        from grid.peer.members.membership import take_new_identity

        with place.lock():
            take_new_identity(place, invited=invite is not None)
    is_watched = invite and is_terminal(sys.stderr) and not (flags.detach or console.json)
    if (flags.wait or is_watched) and not flags.service:
        from cli.peer_process.waiting import join_or_wait

        options = join_or_wait(place, options)
    _start(place, options, flags)


def _prepare_for_invite(place: Home, invite: str, new_identity: bool) -> None:
    """Forget a membership that has ended, and warn if a current one overrides the invite's role."""
    from grid.peer.members.membership import forget_if_out, role_despite

    with place.lock():
        forget_if_out(place)
        if not new_identity and (role := role_despite(place, invite)):
            console.say(
                f"warning: this machine is in that grid already, and keeps its role ({role}). "
                "To take the invite's role: grid leave; grid join --new-identity - <<<INVITE",
                "yellow",
            )


def _start(place: Home, options: JoinOptions, flags: JoinFlags) -> None:
    """Run the peer as a service, in the background, or in this process."""
    if flags.service:
        from cli.peer_process.service import install

        announce(
            install(place, options),
            " in the background, and again after each reboot. Stop it: grid leave",
        )
    elif flags.detach:
        until = f" until {in_words(options.until_s, time.time())}" if options.until_s else ""
        announce(
            detach(place, as_arguments(options), options.invite),
            f" in the background{until} (log: {place.log}). Stop it: grid leave",
        )
    else:
        from cli.peer_process.foreground import run_peer

        run_peer(place, options, invites=not flags.as_service)


def _invite_or_code(words: list[str] | None) -> str | None:
    """Return the text that the user gave as arguments, on stdin or at the prompt."""
    if not words:
        return None
    text = " ".join(words)
    if text == "-":
        prompt = "Paste the invite, or type the code (it stays hidden): "
        text = (getpass.getpass(prompt) if sys.stdin.isatty() else sys.stdin.readline()).strip()
        if not text:
            raise UsageError(
                "there is no invite on stdin", "pipe one in: grid invite | ssh HOST grid join -"
            )
    # A code needs no such warning, because it is spent within seconds.
    elif text and is_terminal(sys.stderr) and not resembles_code(text):
        console.say(
            "Other users of this machine can see that invite. Next time: grid join - <<<INVITE",
            "dim",
        )
    return text
