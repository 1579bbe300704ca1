"""`grid join`: runs this machine's peer, in the foreground or detached."""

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
"""Files and sockets a peer may have open: the transport's CONNECTIONS_MAX, and several for each
child.
"""
YOUNG_OBJECTS_MAX = 7_000
"""The garbage collector runs after this many new objects, ten times Python's default. A job's
records live as long as the job, so frequent collections find nothing in them and only stall the
peer.
"""
POLL_INTERVAL_S = 1.0
LOG_BYTES_MAX = 8 << 20
"""A larger log of a detached peer is put aside when the next one starts; one old log is kept."""
FOOTER = "Add a machine: grid invite     Stop helping: Ctrl-C (jobs continue elsewhere)"
LOG_LINES_LEAST = 6
"""Kept free above the view, for what the peer reports."""


def join(
    invite: Annotated[
        str | None,
        typer.Argument(
            metavar="INVITE",
            help="Printed by another machine; - reads it from stdin, out of sight of other users.",
            show_default=False,
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Serve at this address (default: 0.0.0.0:4743)."),
    ] = None,
    advertise: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT", help="Tell the others to reach this machine at this address."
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
        int | None, typer.Option(metavar="N", min=1, help="Keep all jobs to so many CPU cores.")
    ] = None,
    scratch: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE", help="Disk for each job's working files. Default: 90% of what is free."
        ),
    ] = None,
    processes: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=16,
            help="Processes and threads of each job. Default: 4096 + 128 a core.",
        ),
    ] = None,
    storage: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE", help="Disk for grid://, e.g. 500G, or 0. Default: 40% of what is free."
        ),
    ] = None,
    keep: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="How long to keep ended jobs and their files, e.g. 90d. Default: 30d.",
        ),
    ] = None,
    tag: Annotated[
        list[str] | None,
        typer.Option(
            metavar="T", help="Mark this machine for jobs that ask for it with --tag. Repeatable."
        ),
    ] = None,
    share: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH[:rw]",
            help='Show this folder to jobs, read-only unless :rw. Repeatable; "" for none.',
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="What to call this machine (default: its host name)."),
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
        typer.Option(metavar="PEER|all", help="Run its jobs even without a sandbox. Repeatable."),
    ] = None,
    new_identity: Annotated[
        bool,
        typer.Option(
            "--new-identity",
            help="Be a machine of its own: this one's disk was copied from another machine.",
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
    """Add this machine to a grid. Without an INVITE: rejoin its grid, or start a new one."""
    if invite == "-":
        invite = (
            getpass.getpass("Paste the invite: ") if sys.stdin.isatty() else sys.stdin.readline()
        ).strip()
        if not invite:
            raise UsageError(
                "stdin held no invite", "pipe one in: grid invite | ssh HOST grid join -"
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
                    f"warning: this machine is in that grid already, and keeps its role ({role}). {how}",
                    "yellow",
                )
    if new_identity:
        from grid.peer.members.membership import take_new_identity

        with place.lock():
            take_new_identity(place, invited=invite is not None)
    if service:
        from cli.peer_process.service import install

        _tell_started(
            install(place, options),
            " in the background, also when this machine starts again. Stop it: grid leave",
        )
    elif detach:
        _tell_started(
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
    """Return the seconds of `--keep`. Elsewhere a bare number means seconds, but here that would
    remove results.
    """
    keep_s = parse_duration(text)
    if text.strip()[-1].isdigit():
        raise UsageError(
            f"--keep {text} has no unit", f"for days, type: grid join --keep {text.strip()}d"
        )
    return keep_s


def _checked_name(text: str | None) -> str | None:
    if text is not None and (not text.isprintable() or not 0 < len(text) <= 64):
        raise UsageError("a name has 1 to 64 printable characters", "")
    return text


# ---- detached
# --------------------------------------------------------------------------------------------------------


def _detach(home: Home, options: JoinOptions) -> dict[str, Any]:
    from cli.peer_process.spawn import start_peer, wait_ready

    with home.lock():
        pass  # an error about a running peer is clearest here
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


def _tell_started(ready: Mapping[str, Any], how: str) -> None:
    if console.json:
        console.record(ready)
    else:
        _announce(ready, how)


def _as_arguments(options: JoinOptions) -> list[str]:
    """Return the command line that says the same; the invite goes by stdin, out of sight of other
    users' `ps`.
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


# ---- foreground
# ------------------------------------------------------------------------------------------------------


def _announce(ready: Mapping[str, Any], how: str = "") -> None:
    """Tell where this machine serves, and print the line to paste on the next one."""
    console.say(f"Serving at {ready.get('address', '')}{how}")
    if ready.get("warning"):
        console.say(f"warning: {ready['warning']}. See: grid doctor, grid trust", "yellow")
    if ready.get("invite"):
        console.say("On the next machine, paste:", "dim")
        console.data(f"grid join - <<<{ready['invite']}")


class Report:
    """What a peer reports, as lines: the paste-ready command on stdout, the rest on stderr with the
    time.

    On a terminal the state of the grid stays below them.
    """

    def __init__(self, live: bool) -> None:
        self._live = live

    def __call__(self, event: Mapping[str, Any]) -> None:
        with contextlib.suppress(StdoutClosed):  # a peer outlives who read its first line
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
                # so that none passes for an entry
                console.say("\n".join(f"  {line}" for line in others))

    async def poll(self, home: Home) -> None:
        """Redraw the view each second from what the peer says of the grid."""
        import trio

        from dht.supervision import contained
        from grid.ipc.control_client import Client

        def ask() -> Any:
            with Client.open(home.path) as client:
                return client.call("status")

        while self._live:
            # not serving yet, or no more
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
        """Take the view away."""
        if self._live:
            console.live([])
        if self._live and may_continue:
            console.say("This machine has stopped helping. To continue: grid join")


def _serve(home: Home, options: JoinOptions, *, invites: bool) -> None:
    """invites: print them; a service's output is kept in the journal, where others may read it."""
    import trio

    live = not console.json and is_terminal(sys.stderr) and is_terminal(sys.stdout)
    report = Report(live)
    settled = home.settle(options, save=False)

    def on_event(event: Mapping[str, Any]) -> None:
        if event.get("event") == "ready" and not options.throwaway:
            home.settle(options)  # what worked is remembered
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
    """Allow as many connections as a leader may have: the usual soft limit is 1,024 files."""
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
    """The first signal stops the peer in good order; the next one finds Python's own handlers
    again.
    """
    import signal

    import trio

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async for _ in signals:
            scope.cancel()
            return


async def _stop_at_end_of_input(scope: trio.CancelScope) -> None:
    """Stop once the command that started this throwaway peer is gone: the other end of stdin closes
    with it.
    """
    import os

    import trio

    async with trio.lowlevel.FdStream(os.dup(0)) as stream:
        with contextlib.suppress(OSError, trio.BrokenResourceError):
            while await stream.receive_some():
                pass
    scope.cancel()


def _leaf(error: BaseException) -> BaseException:
    """Return the one error inside groups that nurseries made of it, in words for people where it is
    well known.
    """
    import errno

    while isinstance(error, BaseExceptionGroup):  # of several, the one that is meant for people
        error = next(
            (each for each in error.exceptions if isinstance(each, ControlError)),
            error.exceptions[0],
        )
    numbers = (errno.EADDRINUSE, errno.EACCES, errno.EADDRNOTAVAIL)
    if isinstance(error, OSError) and error.errno in numbers and error.filename is None:
        what = {
            errno.EADDRINUSE: "the port is taken",
            errno.EACCES: "this user may not use the port",
        }
        message = what.get(error.errno, "this machine has no such address")
        return ControlError(
            "listen", message, "choose another with: --listen HOST:PORT (port 0 takes a free one)"
        )
    return error
