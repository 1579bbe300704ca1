"""Implements `grid ui`, which serves the grid's page on loopback, and opens it in a browser."""

from __future__ import annotations

import os
import signal
import sys
import threading
from contextlib import suppress

from cli.display.console import console, is_terminal
from cli.interrupts import handled, termination_raises
from cli.options import JSON, open_client
from cli.parameters import option
from cli.records import PageLink
from grid.ipc.phrases import command
from grid.platform.host import has_screen

SIGNAL_CHECK_S = 0.5
"""A Ctrl-C that doesn't interrupt the wait for the server is noticed within this time."""


def ui(
    port: int = option(
        default=0,
        min=0,
        max=65_535,
        metavar="PORT",
        help="The port on 127.0.0.1 (default: a free one).",
        show_default=False,
    ),
    no_open: bool = option("--no-open", "--no-browser", help="Only print the page's link."),
    json: bool = JSON,
) -> None:
    """Open a page that shows the grid's machines and jobs, until Ctrl-C."""
    import trio

    from cli.ui import server
    from cli.ui.api import CODE_S, Api

    # A missing peer is reported here, and not in the browser.
    home, client = open_client()
    client.close()
    api = Api(home.path)
    listener = server.listen(port)
    port = listener.getsockname()[1]

    def new_link() -> str:
        return f"http://{server.HOST}:{port}/#code={api.codes.issue(value=True)}"

    # Hypercorn can't cancel a write to a browser that has stopped reading. The server has nothing
    # to save, so it runs in a thread that simply ends with the process.
    server_thread = threading.Thread(
        target=trio.run, args=(server.serve, api.app, listener), daemon=True
    )
    with suppress(KeyboardInterrupt), termination_raises():
        server_thread.start()
        _print_link(new_link())
        if _is_remote() or not _has_browser():
            console.say(f"To open it on another machine, first type there:\n  {_forwarding(port)}")
        if not no_open and _has_browser():
            # The browser gets a code of its own, so that the printed link still works.
            threading.Thread(target=_open, args=(new_link(),), daemon=True).start()
        enter = " Enter prints a new one." if is_terminal(sys.stdin) else ""
        console.note(
            f"The link works once, within {CODE_S / 60:g} minutes.{enter} Ctrl-C closes the page."
        )
        # Without this handler, reading from the terminal would stop `grid ui &`.
        with handled(signal.SIG_IGN, [signal.SIGTTIN]), suppress(OSError):
            for _ in sys.stdin.buffer if sys.stdin else ():
                _print_link(new_link())
        # Python would never handle a signal that arrives just before an endless wait begins.
        while server_thread.is_alive():
            server_thread.join(SIGNAL_CHECK_S)


def _print_link(link: str) -> None:
    if console.json:
        console.record(PageLink(link))
    else:
        console.data(link)


def _is_remote() -> bool:
    return "SSH_CONNECTION" in os.environ


def _has_browser() -> bool:
    """Return whether a browser would appear before the user, and not in this terminal."""
    return bool(os.getenv("BROWSER")) or (has_screen() and not _is_remote())


def _forwarding(port: int) -> str:
    """Return the command that forwards `port` from another machine to this one."""
    from grid.peer.members.profile import user

    return command("ssh", "-N", "-L", f"{port}:127.0.0.1:{port}", user())


def _open(link: str) -> None:
    import webbrowser

    if not webbrowser.open(link):
        console.say("No browser could be started. Open the link above yourself.")
