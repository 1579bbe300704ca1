"""Warns when a job without `--network` uses the network on a machine that has no sandbox.

Such a job works here, but fails when it moves to a machine with a sandbox. An audit hook sees the
sockets of Python code, and changes nothing about them.

A sandbox has a `localhost` of its own, so a job may talk to a server that it has started. Another
program or a C library may run that server, and the hook can't see those bind a port. The peer
therefore lists the ports that were in use before the job, and all others count as the job's own.
"""

from __future__ import annotations

import os
import re
import socket
import sys
from contextlib import suppress
from typing import Any, Final

from grid.api.errors import fresh_line
from grid.api.folders import outside_writes, sandbox_messages
from grid.ipc import wire

LOOKUPS: Final = {"socket.getaddrinfo", "socket.gethostbyname"}
"""The audit events whose first argument is a host."""
EVENTS: Final = {*LOOKUPS, "socket.connect", "socket.sendto", "socket.sendmsg"}
"""All watched events. The arguments of the others are a socket and an address."""
NUMERIC: Final = r"[\d.]*|.*:.*"
"""Matches an IP address, or the empty host that stands for this machine."""
ADVICE: Final = (
    "That works only because the machine has no sandbox, so the job can't move to the other "
    "machines that have one. Leave this machine on, or submit again with --network, which each "
    "machine must allow: grid set --allow-network"
)


def watch(setup: wire.Setup, foreign_ports: set[tuple[int, int]]) -> None:
    """Warn once, at this process's first use of the network.

    `foreign_ports` has the (socket type, port) of each local port that was in use before the job.
    """
    events = set(EVENTS)

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in events:
            return
        # An exception would replace the outcome of the user's call.
        with suppress(Exception):
            if event in LOOKUPS:
                host = os.fsdecode(arguments[0] or "")
                if not re.fullmatch(NUMERIC, host) and not _is_local(host):
                    warn(host)
                return
            sock, (host, port, *_) = arguments
            if sock.family not in (socket.AF_INET, socket.AF_INET6):
                return
            if _is_local(os.fsdecode(host)):
                is_blocked = (sock.type, port) in foreign_ports
            else:
                # Libraries connect a UDP socket to learn their own address, and expect failures.
                is_probe = event == "socket.connect" and sock.type == socket.SOCK_DGRAM
                is_blocked = not is_probe or sandbox_messages.is_job_code(sys._getframe(1), setup)
            if is_blocked:
                warn(f"{host}, port {port}")

    def warn(target: str) -> None:
        events.clear()
        if setup.role == "worker":
            # All workers send the same text, so the script prints it once.
            outside_writes.current.warn(f"a task uses the network on {setup.name}. {ADVICE}")
        elif setup.role == wire.PROGRAM:
            outside_writes.current.warn(f"the program uses the network on {setup.name}. {ADVICE}")
        else:
            # The script may have replaced `sys.stderr` in order to capture its own output.
            text = f"grid: the script uses the network ({target}) on {setup.name}. {ADVICE}\n"
            fresh_line()
            os.write(2, text.encode())

    sys.addaudithook(audit)


def _is_local(host: str) -> bool:
    """Return True for a name or an address of this machine. This sends nothing."""
    if not re.fullmatch(NUMERIC, host):
        own_name = socket.gethostname().lower().partition(".")[0]
        return host.lower().partition(".")[0] in ("localhost", own_name)
    with (
        suppress(OSError),
        socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe,
    ):
        probe.bind((host, 0))
        return True
    # A client of `localhost` tries this address even where IPv6 is turned off.
    return host == "::1"
