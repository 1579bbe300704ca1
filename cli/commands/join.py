"""Implements `grid join`, which runs the peer: the daemon that makes this machine part of a grid.

The peer keeps its keys, settings and data in a folder called its home. To join an existing grid, it
needs an invite, which is a secret token from a member of that grid.

By default the peer runs in this process, and a terminal shows its log above a live overview of the
grid. With `--detach` or `--service`, the command starts another `grid join` process in the
background, and returns when that process is ready.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import getpass
import logging
import resource
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from cli.display.console import StdoutClosed, console, is_terminal, size
from cli.display.overview import news_line, overview
from cli.display.peer_log import LogHandler
from cli.errors import UsageError
from cli.options import Debug, Json
from cli.peer_process.migrating import open_migrated
from grid.ipc.control_client import ControlError
from grid.peer.home import Home, JoinOptions, parse_address, parse_duration, parse_size
from grid.storage import trees

if TYPE_CHECKING:
    import trio

DESCRIPTORS = 8192
"""The limit on open files that the peer asks for. It leaves room for the largest allowed number of
connections to other peers, and for several descriptors for each child process.
"""
YOUNG_OBJECTS_MAX = 7_000
"""The garbage collector runs after this many new objects, ten times Python's default. A job's
records live as long as the job. Frequent collections would therefore free none of them, and would
only stall the peer.
"""
POLL_INTERVAL_S = 1.0
LOG_BYTES_MAX = 8 << 20
"""A log above this size is rotated when a detached peer starts. One old log is kept."""
FOOTER = "Add a machine: grid invite     Stop helping: Ctrl-C (jobs continue elsewhere)"
LOG_LINES_LEAST = 6
"""The number of terminal lines above the overview that are reserved for the peer's log."""


def join(
    invite: Annotated[
        str | None,
        typer.Argument(
            metavar="INVITE",
            help=(
                "The text that grid invite prints on a member. Use - to read it from stdin, "
                "where other users can't see it."
            ),
            show_default=False,
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Listen on this address (default: 0.0.0.0:4743)."),
    ] = None,
    advertise: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT", help="Tell other machines to reach this one at this address."
        ),
    ] = None,
    slots: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            max=4096,
            help="How many tasks to run at once (default: one per CPU core).",
        ),
    ] = None,
    memory: Annotated[
        str | None,
        typer.Option(metavar="SIZE", help="Memory that all tasks together may use, e.g. 8G."),
    ] = None,
    cores: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Limit all jobs together to N CPU cores.")
    ] = None,
    scratch: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="Disk space for each job's working files (default: 90% of the free space).",
        ),
    ] = None,
    processes: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=16,
            help="Limit on each job's processes and threads (default: 4096, plus 128 per core).",
        ),
    ] = None,
    storage: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="Disk space for grid://, e.g. 500G or 0 (default: 40% of the free space).",
        ),
    ] = None,
    keep: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="How long to keep ended jobs and their files, e.g. 90d (default: 30d).",
        ),
    ] = None,
    tag: Annotated[
        list[str] | None,
        typer.Option(
            metavar="T", help="Tag this machine, so that jobs can select it with --tag. Repeatable."
        ),
    ] = None,
    share: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH[:rw]",
            help=(
                "Let jobs read this folder, or also write it with :rw. Repeatable. "
                'Use "" to share nothing.'
            ),
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="This machine's name in the grid (default: its host name)."
        ),
    ] = None,
    home: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Folder for this peer's data (default: $GRID_HOME)."),
    ] = None,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="Run in the background.")] = False,
    no_work: Annotated[
        bool | None,
        typer.Option("--no-work/--work", help="Only submit and follow jobs; run no tasks here."),
    ] = None,
    discovery: Annotated[
        bool | None,
        typer.Option(
            "--discovery/--no-discovery",
            help="Find the grid's machines on the local network by mDNS.",
        ),
    ] = None,
    allow_network: Annotated[
        bool | None,
        typer.Option(
            "--allow-network/--no-network", help="Also run jobs that ask for the network."
        ),
    ] = None,
    trust: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PEER|all",
            help="Run this member's jobs even if there is no sandbox here. Repeatable.",
        ),
    ] = None,
    new_identity: Annotated[
        bool,
        typer.Option(
            "--new-identity",
            help=(
                "Give this machine a new identity. "
                "Use it if the disk was copied from another member."
            ),
        ),
    ] = False,
    service: Annotated[
        bool,
        typer.Option(
            "--service",
            help="Run in the background, now and whenever this machine starts (systemd).",
        ),
    ] = False,
    as_service: Annotated[bool, typer.Option("--as-service", hidden=True)] = False,
    throwaway: Annotated[bool, typer.Option("--throwaway", hidden=True)] = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Add this machine to a grid.

    Without an INVITE, the machine rejoins its grid, or starts a new grid if it has none.
    """
    if invite == "-":
        invite = (
            getpass.getpass("Paste the invite: ") if sys.stdin.isatty() else sys.stdin.readline()
        ).strip()
        if not invite:
            raise UsageError(
                "there is no invite on stdin", "pipe one in: grid invite | ssh HOST grid join -"
            )
    elif invite and is_terminal(sys.stderr):
        console.say(
            "Other users of this machine can see that invite. Next time: grid join - <<<INVITE",
            "dim",
        )
    options = JoinOptions(
        invite=_checked_invite(invite),
        listen=_checked_address(listen),
        advertise=_checked_address(advertise),
        slots=slots,
        cores=cores,
        processes=processes,
        scratch_bytes=parse_size(scratch) if scratch else None,
        storage_bytes=0 if storage == "0" else parse_size(storage) if storage else None,
        memory_bytes=parse_size(memory) if memory else None,
        keep_s=None if keep is None else _checked_keep(keep),
        tags=tuple(tag) if tag else None,
        shares=_checked_shares(share) if share else None,
        name=_checked_name(name),
        no_work=no_work,
        discovery=discovery,
        allow_network=allow_network,
        trust=tuple(trust or ()),
        next_invite=not (as_service or console.json),
        throwaway=throwaway,
    )
    place = open_migrated(home)
    if invite and place.joined:
        from grid.peer.members.membership import forget_if_out, role_despite

        with place.lock():
            forget_if_out(place)
            if not new_identity and (role := role_despite(place, invite)):
                how = "To take the invite's role: grid leave; grid join --new-identity - <<<INVITE"
                console.say(
                    f"warning: this machine is in that grid already, and keeps its role ({role}). "
                    f"{how}",
                    "yellow",
                )
    if new_identity:
        from grid.peer.members.membership import take_new_identity

        with place.lock():
            take_new_identity(place, invited=invite is not None)
    if service:
        from cli.peer_process.service import install

        _report_started(
            install(place, options),
            " in the background, and again after each reboot. Stop it: grid leave",
        )
    elif detach:
        _report_started(
            _detach(place, options), f" in the background (log: {place.log}). Stop it: grid leave"
        )
    else:
        _serve(place, options, invites=not as_service)


def _checked_invite(text: str | None) -> str | None:
    if text is None:
        return None
    from dht.core.invite import Invite, InviteError

    try:
        invite = Invite.decode(text)
    except InviteError as error:
        message, _, hint = str(error).partition(": ")
        raise UsageError(message, hint) from None
    try:
        invite.check(time.time())
    except InviteError as error:
        message, _, hint = str(error).partition(": ")
        raise ControlError("invite-expired", message, hint) from None
    return text


def _checked_address(text: str | None) -> str | None:
    if text is not None:
        parse_address(text)
    return text


def _checked_shares(texts: list[str]) -> tuple[str, ...]:
    from grid.peer.policy.shares import parse_shares

    return parse_shares(texts)


def _checked_keep(text: str) -> float:
    """Parse `--keep` into seconds, and require a unit.

    Other options read a bare number as seconds. If `--keep` did so too, a user who typed 30 and
    meant days would lose results after 30 seconds.
    """
    keep_s = parse_duration(text)
    if text.strip()[-1].isdigit():
        raise UsageError(
            f"--keep {text} has no unit", f"for days, type: grid join --keep {text.strip()}d"
        )
    return keep_s


def _checked_name(text: str | None) -> str | None:
    if text is not None and (not text.isprintable() or not 0 < len(text) <= 64):
        raise UsageError("a machine's name must have 1 to 64 printable characters", "")
    return text


# ---- running in the background ----


def _detach(home: Home, options: JoinOptions) -> dict[str, Any]:
    """Start the peer as a background process, and return its "ready" event."""
    from cli.peer_process.spawn import start_peer, wait_ready

    # If a peer is already running, taking the home's lock fails here with a clear message.
    with home.lock():
        pass
    with contextlib.suppress(OSError):
        if home.log.stat().st_size > LOG_BYTES_MAX:
            home.log.replace(home.log.with_suffix(".log.1"))
    with home.log.open("ab") as log:
        home.log.chmod(0o600)
        process = start_peer(["--home", str(home.path), *_as_arguments(options)], log)
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError):
        process.stdin.write(f"{options.invite}\n".encode() if options.invite else b"")
        process.stdin.close()
    try:
        return wait_ready(process, home.log)
    except BaseException:
        with contextlib.suppress(OSError):
            process.kill()
        process.wait()
        raise


def _report_started(ready: Mapping[str, Any], how: str) -> None:
    if console.json:
        console.record(ready)
    else:
        _announce(ready, how)


def _as_arguments(options: JoinOptions) -> list[str]:
    """Convert `options` back into command-line arguments for the background process.

    The invite is replaced by "-" and must be sent on stdin, because other users can see arguments
    with `ps`.
    """
    values = {
        "--listen": options.listen,
        "--advertise": options.advertise,
        "--slots": options.slots,
        "--name": options.name,
    }
    values |= {
        "--scratch": options.scratch_bytes,
        "--processes": options.processes,
        "--cores": options.cores,
    }
    values |= {"--memory": options.memory_bytes, "--storage": options.storage_bytes}
    values["--keep"] = None if options.keep_s is None else f"{options.keep_s:f}s"
    words = [
        word
        for option, value in values.items()
        if value is not None
        for word in (option, str(value))
    ]
    words += [word for tag in options.tags or () for word in ("--tag", tag)]
    if options.shares is not None:
        words += [word for share in options.shares or ("",) for word in ("--share", share)]
    words += [word for peer in options.trust for word in ("--trust", peer)]
    if options.no_work is not None:
        words.append("--no-work" if options.no_work else "--work")
    if options.discovery is not None:
        words.append("--discovery" if options.discovery else "--no-discovery")
    if options.allow_network is not None:
        words.append("--allow-network" if options.allow_network else "--no-network")
    return [*words, "-"] if options.invite else words


# ---- running in the foreground ----


def _announce(ready: Mapping[str, Any], how: str = "") -> None:
    """Print the peer's address, and the command with which the next machine can join."""
    console.say(f"Serving at {ready.get('address', '')}{how}")
    if ready.get("warning"):
        console.say(f"warning: {ready['warning']}. See: grid doctor, grid trust", "yellow")
    if ready.get("invite"):
        console.say("On the next machine, paste:", "dim")
        console.data(f"grid join - <<<{ready['invite']}")


class Report:
    """Prints the events of a running peer. An instance is the callback for those events.

    The join command for the next machine is printed to stdout. Log entries go to stderr with a
    timestamp. If `live` is true, an overview of the grid stays on the screen below the log entries.
    """

    def __init__(self, live: bool) -> None:
        self._live = live

    def __call__(self, event: Mapping[str, Any]) -> None:
        # The command that started a background peer exits after reading the first line of stdout,
        # so later writes to stdout may fail.
        with contextlib.suppress(StdoutClosed):
            self._report(event)

    def _report(self, event: Mapping[str, Any]) -> None:
        if event.get("event") == "ready":
            if console.json:
                console.record(event)
            else:
                _announce(event)
        elif event.get("event") == "invite" and not console.json:
            console.say("That invite was used. On the next machine, paste:", "dim")
            console.data(f"grid join - <<<{event['invite']}")
        elif event.get("text"):
            first, *others = str(event["text"]).splitlines()
            console.say_line(news_line(time.time(), first))
            if others and (console.debug or not self._live):
                # Further lines are indented, so that they can't be mistaken for separate log
                # entries.
                console.say("\n".join(f"  {line}" for line in others))

    async def poll(self, home: Home) -> None:
        """Ask the peer for the grid's status every second, and redraw the overview."""
        import trio

        from dht.supervision import contained
        from grid.ipc.control_client import Client

        def ask() -> Any:
            with Client.open(home.path) as client:
                return client.call("status")

        while self._live:
            # The request fails while the peer is starting or stopping.
            with contained("the view of the grid"), contextlib.suppress(ControlError):
                found = await trio.to_thread.run_sync(ask, abandon_on_cancel=True)
                width, height = size()
                console.live(
                    [
                        [],
                        *overview(
                            found,
                            width - 1,
                            max(height - LOG_LINES_LEAST, 8),
                            news=False,
                            footer=FOOTER,
                        ),
                    ]
                )
            await trio.sleep(POLL_INTERVAL_S)

    def close(self, may_continue: bool) -> None:
        """Remove the overview. If `may_continue` is true, tell the user how to rejoin."""
        if self._live:
            console.live([])
        if self._live and may_continue:
            console.say("This machine has stopped helping. To continue: grid join")


def _serve(home: Home, options: JoinOptions, *, invites: bool) -> None:
    """Run the peer in this process until it stops.

    Invites are printed only if `invites` is true. It is false for a systemd service, whose output
    goes to a journal that other users may be able to read.
    """
    import trio

    live = not console.json and is_terminal(sys.stderr) and is_terminal(sys.stdout)
    report = Report(live)
    settled = home.settle(options, save=False)

    def on_event(event: Mapping[str, Any]) -> None:
        if event.get("event") == "ready" and not options.throwaway:
            # Save the options for the next start only when the peer is ready. That way, options
            # that make the start fail are never saved.
            home.settle(options)
        if not invites:
            event = {key: value for key, value in event.items() if key != "invite"}
        if event.get("event") != "invite" or invites:
            report(event)

    logger = logging.getLogger()
    handler = LogHandler(report)
    logger.addHandler(handler)
    logger.setLevel(handler.level)
    raise_descriptor_limit()
    try:
        trio.run(functools.partial(_run, home, settled, report, on_event))
    except BaseException as error:
        leaf = _leaf(error)
        if console.debug or leaf is error:
            raise
        raise leaf from None
    finally:
        logger.removeHandler(handler)
        report.close(may_continue=not home.out.exists())
        if options.throwaway:
            trees.remove(home.path)


def raise_descriptor_limit() -> None:
    """Raise the soft limit on open files. The usual 1,024 is too low for a job on many machines."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(DESCRIPTORS, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


async def _run(home: Home, options: JoinOptions, report: Report, on_event: Any) -> None:
    import trio

    from grid.peer.peer import serve

    gc.freeze()  # Modules are never freed, so collections need not look at them.
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_stop_on_signal, nursery.cancel_scope)
        nursery.start_soon(report.poll, home)
        if options.throwaway:
            nursery.start_soon(_stop_at_end_of_input, nursery.cancel_scope)
        await serve(options, on_event)
        nursery.cancel_scope.cancel()


async def _stop_on_signal(scope: trio.CancelScope) -> None:
    """Cancel `scope` on the first signal, so that the peer shuts down cleanly.

    The previous signal handlers are restored after the first signal, so a second signal interrupts
    the shutdown.
    """
    import signal

    import trio

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async for _ in signals:
            scope.cancel()
            return


async def _stop_at_end_of_input(scope: trio.CancelScope) -> None:
    """Cancel `scope` when stdin is closed.

    `grid submit --local` starts a temporary peer. This function stops that peer when the command
    exits.
    """
    import os

    import trio

    async with trio.lowlevel.FdStream(os.dup(0)) as stream:
        with contextlib.suppress(OSError, trio.BrokenResourceError):
            while await stream.receive_some():
                pass
    scope.cancel()


def _leaf(error: BaseException) -> BaseException:
    """Extract the error to report from trio's nested exception groups.

    A failure to bind the port is converted into a ControlError with advice.
    """
    import errno

    # Prefer a ControlError, because it has a message for the user.
    while isinstance(error, BaseExceptionGroup):
        error = next(
            (each for each in error.exceptions if isinstance(each, ControlError)),
            error.exceptions[0],
        )
    numbers = (errno.EADDRINUSE, errno.EACCES, errno.EADDRNOTAVAIL)
    if isinstance(error, OSError) and error.errno in numbers and error.filename is None:
        what = {
            errno.EADDRINUSE: "the port is taken",
            errno.EACCES: "this user is not allowed to use the port",
        }
        message = what.get(error.errno, "the address to listen on does not belong to this machine")
        return ControlError(
            "listen",
            message,
            "choose another address with: --listen HOST:PORT (port 0 picks a free port)",
        )
    return error
