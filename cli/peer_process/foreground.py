"""Runs the peer in the process of `grid join`, and prints its events.

A terminal shows the peer's log above a live overview of the grid. A peer that was started with
`--detach` or `--service` runs this code too, in its own process.

This module loads trio, so `grid join` imports it only if the peer runs in the command's process.
"""

from __future__ import annotations

import errno
import gc
import logging
import os
import signal
import sys
import time
from contextlib import suppress
from typing import Any, TypeAlias

import trio
from msgspec.structs import replace

from cli.display.console import StdoutClosed, console, is_terminal, size
from cli.display.overview import news_line, overview
from cli.display.peer_log import Event, LogHandler
from cli.display.ready import announce, offer_invite
from dht.supervision import contained
from grid.ipc.answers.status import News, Ready, Status
from grid.ipc.control_client import Client, ControlError, typed
from grid.peer.home import NEVER, Home, JoinOptions
from grid.platform import capacity, descriptors, shutdown
from grid.storage import trees

YOUNG_OBJECTS_MAX = 7_000
"""The garbage collector runs after this many new objects, ten times Python's default. A job's
records live as long as the job. Frequent collections would therefore free none of them, and would
only stall the peer.
"""
POLL_INTERVAL_S = 1.0
DEPART_S = 28.0
"""The time that a borrowed machine has to leave after SIGTERM. Slurm kills it after 30 s."""
FOOTER = "Add a machine: grid invite     Stop this peer: Ctrl-C (jobs continue elsewhere)"
LOG_LINES_LEAST = 6
"""The number of terminal lines above the overview that are reserved for the peer's log."""
BIND_ERRORS = {
    errno.EADDRINUSE: "the port is taken",
    errno.EACCES: "this user is not allowed to use the port",
    errno.EADDRNOTAVAIL: "the address to listen on does not belong to this machine",
}

Successor: TypeAlias = tuple[JoinOptions, JoinOptions | None]
"""The options for the peer's next start, and those to fall back on if that start fails."""


class Report:
    """Prints the events of a running peer. An instance is the callback for those events.

    The join command for the next machine is printed to stdout. Log entries go to stderr with a
    timestamp. If `live` is true, an overview of the grid stays on the screen below the log entries.
    """

    def __init__(self, live: bool) -> None:
        self._live = live

    def __call__(self, event: Event) -> None:
        # The command that started a background peer exits after reading the first line of stdout,
        # so later writes to stdout may fail.
        with suppress(StdoutClosed):
            self._report(event)

    def _report(self, event: Event) -> None:
        if event.get("event") == "ready":
            announce(typed(Ready, event))
        elif event.get("event") == "invite" and not console.json:
            console.note("That invite was used.")
            offer_invite(str(event["invite"]), same_owner=True)
        elif event.get("text"):
            first, *others = str(event["text"]).splitlines()
            console.say_line(news_line(News(time.time(), first, bool(event.get("is_loss")))))
            if others and (console.debug or not self._live):
                # Further lines are indented, so that they can't be mistaken for separate log
                # entries.
                console.say("\n".join(f"  {line}" for line in others))

    async def poll(self, home: Home) -> None:
        """Ask the peer for the grid's status every second, and redraw the overview."""
        while self._live:
            # The request fails while the peer is starting or stopping.
            with contained("the view of the grid"), suppress(ControlError):
                status = typed(Status, await _ask(home, "status"))
                width, height = size()
                room = max(height - LOG_LINES_LEAST, 8)
                lines = overview(status, width - 1, room, news=False, footer=FOOTER)
                console.live([[], *lines])
            await trio.sleep(POLL_INTERVAL_S)

    def close(self, may_continue: bool) -> None:
        """Remove the overview. If `may_continue` is true, tell the user how to rejoin."""
        if self._live:
            console.live([])
            if may_continue:
                console.say("This machine's peer has stopped. To continue: grid join")


def run_peer(home: Home, options: JoinOptions) -> None:
    """Run the peer in this process until it stops, and restart it when `grid set` asks for that.

    A restart keeps the process, and thus its terminal, its environment and whatever supervises it:
    systemd, Slurm or a container.

    Each call of `_serve` is one start of the peer. After `grid set --listen ADDRESS`, for example:

    1. The running peer stops, and `_serve` returns (the new options, a fallback).
    2. The peer starts with the new options, and saves them once it is ready.
    3. If it fails before that, it starts with the fallback, which uses the settings that are still
       saved. The fallback carries the error in `failed_change`, so that `grid set` can report it.
    """
    report = Report(not console.json and is_terminal(sys.stderr) and is_terminal(sys.stdout))
    logger = logging.getLogger()
    handler = LogHandler(report)
    logger.addHandler(handler)
    logger.setLevel(handler.level)
    descriptors.raise_limit()
    cores = capacity.allowed_cores()
    try:
        successor = _serve(home, options, report, None)
        while successor is not None:
            # `--cores` may have pinned this process to a few cores. Undo that, because the next
            # start may be allowed more.
            capacity.pin_to(cores)
            gc.collect()
            next_options, fallback = successor
            successor = _serve(home, next_options, report, fallback)
    except BaseException as error:
        leaf = _leaf(error)
        if console.debug or leaf is error:
            raise
        raise leaf from None
    finally:
        logger.removeHandler(handler)
        # The file `home.out` marks a machine that is no longer a member, and so can't continue.
        report.close(may_continue=not home.out.exists())
        if options.throwaway:
            # This is a temporary peer, as for `grid submit --local`, which keeps nothing.
            trees.remove(home.path)


def _serve(
    home: Home, options: JoinOptions, report: Report, fallback: JoinOptions | None
) -> Successor | None:
    """Run the peer until it stops, and return how to start it again, or None if it is to stay off.

    If the peer can't start with `options`, its next start has those in `fallback`. Without a
    fallback, the error is raised.
    """

    def on_event(event: Event) -> None:
        nonlocal fallback
        if event.get("event") == "ready" and not options.throwaway:
            # Save the options for the next start only when the peer is ready. That way, options
            # that make the start fail are never saved.
            home.settle(options)
            fallback = None
        report(event)

    # `settle` fills in each option that was not given, from the saved settings or its default.
    full_options = home.settle(options, save=False)
    try:
        new_options = trio.run(_run, home, full_options, report, on_event)
    except Exception as error:
        if fallback is None:
            raise
        leaf = _leaf(error)
        failure = (
            leaf
            if isinstance(leaf, ControlError)
            else ControlError("peer-failed", repr(leaf), "to look for the cause: grid doctor")
        )
        report({"text": f"the settings were not changed: {failure.message}"})
        # Start again with the fallback. If that fails too, there is no further one.
        return replace(fallback, failed_change=(failure.code, failure.message, failure.hint)), None
    # The fallback leaves the settings unset, so that `settle` supplies the saved ones. `--until` is
    # never saved, and must be carried over. `NEVER` keeps the start from printing an invite.
    rollback_options = JoinOptions(until_s=options.until_s, invites=NEVER)
    return None if new_options is None else (new_options, rollback_options)


async def _run(
    home: Home, options: JoinOptions, report: Report, on_event: Any
) -> JoinOptions | None:
    """Run the peer once. Return the new options if it has stopped for a restart, or else None."""
    from grid.peer.peer import serve

    new_options = None
    gc.freeze()  # Modules are never freed, so collections need not look at them.
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_stop_on_signal, nursery.cancel_scope, home, options)
        nursery.start_soon(report.poll, home)
        if options.throwaway:
            nursery.start_soon(_stop_at_end_of_input, nursery.cancel_scope)
        new_options = await serve(options, on_event)
        nursery.cancel_scope.cancel()
    return new_options


async def _stop_on_signal(scope: trio.CancelScope, home: Home, options: JoinOptions) -> None:
    """Cancel `scope` on the first signal, so that the peer shuts down cleanly.

    The running programs first get time to save their state, and their last snapshots are copied
    for as long as that makes progress. A system that shuts down kills the peer when its own limit
    is up. On SIGTERM, a borrowed machine (`--until`) also gets time to hand its work and files
    over.
    """
    number = await _first_signal()
    if number == signal.SIGTERM and options.until_s:
        with suppress(ControlError), trio.move_on_after(DEPART_S):
            await _ask(home, "depart")
            # The peer stops by itself after the handover, and `_run` then cancels this task.
            await trio.sleep_forever()
    else:
        with suppress(ControlError):
            await _ask(home, "stop_programs")
    scope.cancel()


async def _first_signal() -> int:
    """Wait for SIGINT, SIGTERM or SIGHUP, and return its number.

    A later Ctrl-C raises KeyboardInterrupt. The other two signals have no further effect, because a
    shutdown sends both.
    """
    token = trio.lowlevel.current_trio_token()
    numbers: list[int] = []
    arrived = trio.Event()

    # Unlike trio's receiver, a handler runs before the peer can hear of any other process's end.
    def handle(number: int, _: object) -> None:
        shutdown.has_begun |= number in shutdown.SIGNALS
        if not numbers:
            numbers.append(number)
            signal.signal(signal.SIGINT, earlier[signal.SIGINT])
            token.run_sync_soon(arrived.set)

    earlier = {each: signal.getsignal(each) for each in (signal.SIGINT, *shutdown.SIGNALS)}
    for number in earlier:
        signal.signal(number, handle)
    try:
        await arrived.wait()
    finally:
        # The peer may be stopping for another reason, such as a restart within this process.
        for number, handler in earlier.items() if not numbers else ():
            signal.signal(number, handler)
    return numbers[0]


async def _ask(home: Home, method: str) -> object:
    """Send a request to the peer that runs in this process. Raises ControlError."""

    def ask() -> object:
        with Client.open(home.path) as client:
            return client.call(method)

    return await trio.to_thread.run_sync(ask, abandon_on_cancel=True)


async def _stop_at_end_of_input(scope: trio.CancelScope) -> None:
    """Cancel `scope` when stdin is closed.

    `grid submit --local` starts a temporary peer. This function stops that peer when the command
    exits.
    """
    async with trio.lowlevel.FdStream(os.dup(0)) as stream:
        with suppress(OSError, trio.BrokenResourceError):
            while await stream.receive_some():
                pass
    scope.cancel()


def _leaf(error: BaseException) -> BaseException:
    """Extract the error to report from trio's nested exception groups.

    A failure to bind the port is converted into a ControlError with advice.
    """
    # Prefer a ControlError, because it has a message for the user.
    while isinstance(error, BaseExceptionGroup):
        error = next(
            (each for each in error.exceptions if isinstance(each, ControlError)),
            error.exceptions[0],
        )
    if isinstance(error, OSError) and error.errno in BIND_ERRORS and error.filename is None:
        return ControlError(
            "listen",
            BIND_ERRORS[error.errno],
            "choose another address with: --listen HOST:PORT (port 0 picks a free port)",
        )
    return error
