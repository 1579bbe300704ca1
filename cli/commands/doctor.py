"""Implements `grid doctor`, which checks whether this machine is set up correctly.

The command itself checks Python, uv, the disk, the clock and the home (the peer's data folder). If
the peer is running, the command adds the peer's own checks. Otherwise the command tests the ports
and the sandbox directly.

The checks of the home only read files, and they work even if damage keeps the peer from starting.

Each `Check` becomes one line. Its `ok` is True for "ok", False for "FAIL" and None for "note". Only
a failure changes the exit status.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from cli.display.console import console, with_hint
from cli.errors import FAILED, Exit
from cli.options import JSON, saved_options
from cli.parameters import option
from cli.peer_process import shutdown
from cli.records import Diagnosis
from grid.ipc.answers.machines import Check, Checks
from grid.ipc.control_client import Client, ControlError, NoPeer
from grid.ipc.phrases import command, format_size
from grid.peer.home import ConfigError, Home
from grid.platform import features
from grid.platform.memory import has_memfd
from grid.replication.aside import Unreadable, unreadable

DISK_FREE_BYTES_MIN = 1 << 30
"""The free space that the disk check requires. With less, a modest job's results fill the disk."""
YEAR_2025_S = 1_735_689_600
"""The Unix time of 1 January 2025. A clock that shows an earlier time is certainly wrong."""
KERNEL_NEEDS = {
    (5, 3): "a job sees only the mounts that existed at its start",
    (5, 9): "jobs fetch all their inputs first, and other programs' appends are not detected",
    (5, 14): "only a service's cgroup limits a job's processes between two measurements",
    (6, 12): "a job with --network can reach abstract sockets, such as those of X11",
}
"""Each key is a version of Linux, and its value describes a limitation of all earlier versions."""
SANDBOX_LOSSES = (
    "jobs aren't isolated from your files, your processes or the network",
    "a job that uses your files, or the network without --network, can't move to other machines",
    "the limits on a whole job's memory, disk and processes don't apply",
    "jobs fetch all their inputs first, and workers don't share one copy of the folder",
    "other programs can't change large inputs in place, and their appends are not detected",
    "files that tasks leave in /tmp or ~ are not returned",
    "the post-link scripts of conda packages are skipped",
)
"""The things that a machine without a sandbox loses. The manual's install page lists them too."""


def doctor(
    gpu: bool = option("--gpu", help="Run a short job on each offered GPU instead."),
    json: bool = JSON,
) -> None:
    """Check this machine's Python, kernel, uv, sandbox, network, clock and disk."""
    checks = []
    for check in _gpu_trials() if gpu else _checks():
        checks.append(check)
        # The tests of the network can take seconds, so the earlier lines don't wait for them.
        if not json:
            _show(check)
    failed = any(check.ok is False for check in checks)
    if json:
        console.record(Diagnosis(checks, ok=not failed))
    if failed:
        raise Exit(FAILED)


def _show(check: Check) -> None:
    mark, style = {True: ("ok", "green"), False: ("FAIL", "red"), None: ("note", "yellow")}[
        check.ok
    ]
    text = with_hint(check.text, check.hint)
    console.lines([[(f"{mark:<4}", style), (f"  {check.name:<8} {text}", "")]])


def _checks() -> Iterator[Check]:
    yield Check("python", ok=True, text=f"{sys.version.split()[0]} at {sys.executable}")
    if not has_memfd():
        reason = (
            f"{features.VARIABLE} is set"
            if features.FORCED
            else "this system lacks Linux's /proc or memfds"
        )
        yield Check(
            "platform",
            None,
            f"POSIX fallbacks are in use because {reason}: "
            "jobs still run, but they may be slower and have no sandbox",
        )
    yield from _kernel()
    yield _uv()
    try:
        home = Home.open()
    except ControlError as error:
        yield Check("home", ok=False, text=error.message, hint=error.hint)
        return
    yield Check(
        "home", ok=True, text=f"{home.path}{'' if home.joined else ' (no grid joined yet)'}"
    )
    yield from _keys(home)
    for item in _unreadable(home):
        yield Check("data", None, f"{item.path} is kept but not used: {item.reason}", item.hint)
    yield _disk(home)
    yield _clock()
    for check in _peer(home):
        yield check
        if check.name == "sandbox" and not check.ok:
            for loss in SANDBOX_LOSSES:
                yield Check("jobs", None, f"without a sandbox, {loss}")


def _kernel() -> Iterator[Check]:
    """Yield a note for each thing that an older Linux takes away."""
    if not features.HAS_PROC:
        return
    for (major, minor), loss in KERNEL_NEEDS.items():
        if (major, minor) > features.KERNEL_VERSION:
            yield Check("kernel", None, f"before Linux {major}.{minor}, {loss}")


def _uv() -> Check:
    from importlib.util import find_spec

    if find_spec("uv") is not None:
        import uv

        try:
            return Check("uv", ok=True, text=str(uv.find_uv_bin()))
        except FileNotFoundError:
            pass
    if path := shutil.which("uv"):
        return Check("uv", ok=True, text=path)
    return Check(
        "uv",
        ok=False,
        text="not found, so jobs' dependencies can't be installed here",
        hint="pip install uv",
    )


def _keys(home: Home) -> Iterator[Check]:
    """Yield the error that damaged keys would cause when the peer starts, if there is one."""
    from grid.peer.members import membership

    try:
        if home.identity.exists():
            membership.read(home, membership.identity_of(home))
    except ConfigError as error:
        yield Check("data", ok=False, text=error.message, hint=error.hint)
    except OSError as error:
        text = f"{error.filename} can't be read: {error.strerror}"
        yield Check("data", ok=False, text=text, hint="correct the file's permissions")


def _unreadable(home: Home) -> Iterator[Unreadable]:
    """Yield the items that the peer has recorded as unreadable, then other damaged files."""
    yield from unreadable(home.path)
    for path in home.damaged_json():
        yield Unreadable(
            str(path), "it is damaged and is ignored", "repair it or restore it from a backup"
        )
    if (folder := home.path / "views").is_dir():
        from grid.data.sql.sources.views import View

        for path in sorted(folder.glob("*.json")):
            try:
                msgspec.json.decode(path.read_bytes(), type=View)
            except (OSError, ValueError, RecursionError) as error:
                yield Unreadable(
                    str(path),
                    f"it can't be read ({error})",
                    "repair the file, or define the view again: "
                    + command("grid", "view", operands=[path.stem, "QUERY"]),
                )


def _disk(home: Home) -> Check:
    folder = home.path
    while not folder.exists():
        folder = folder.parent
    free = shutil.disk_usage(folder).free
    ok = free >= DISK_FREE_BYTES_MIN and os.access(folder, os.W_OK)
    return Check(
        "disk",
        ok,
        f"{format_size(free)} free at {folder}",
        "" if ok else "free some disk space, or set GRID_HOME to another folder",
    )


def _clock() -> Check:
    now_s = time.time()
    if now_s < YEAR_2025_S:
        return Check(
            "clock",
            ok=False,
            text=f"the date is set to {time.strftime('%F', time.gmtime(now_s))}",
            hint="set the clock, because it decides whether certificates have expired",
        )
    return Check("clock", ok=True, text=time.strftime("%F %T UTC", time.gmtime(now_s)))


def _peer(home: Home) -> Iterator[Check]:
    try:
        with Client.open(home.path) as client:
            client.check_release()
            yield Check("peer", ok=True, text="runs")
            yield from client.ask(Checks, "doctor").checks
        yield from shutdown.checks(home, is_running=True)
    except NoPeer as error:
        yield Check("peer", None, error.message, error.hint)
        yield _ports(home)
        yield _sandbox()
        yield from _gpus(home)
        yield from shutdown.checks(home, is_running=False)
    except ControlError as error:
        yield Check("peer", ok=False, text=error.message, hint=error.hint)


def _sandbox() -> Check:
    from grid.worker.sandbox.probe import probe

    support = probe()
    if support.why:
        text = (
            f"no sandbox ({support.why}): this machine will run only its own jobs and those of "
            "machines that it trusts"
        )
        return Check("sandbox", None, text, support.hint)
    return Check("sandbox", ok=True, text=f"jobs will run in bubblewrap ({support.bwrap})")


def _gpus(home: Home) -> list[Check]:
    from grid.worker.gpu_devices import checks

    return checks(saved_options(home).gpus)


def _gpu_trials() -> list[Check]:
    """Try the GPUs of the running peer, or else those that it would offer."""
    from grid.peer.policy.shares import sandbox_of, shares_of
    from grid.worker import gpu_devices, gpu_trials
    from grid.worker.sandbox.probe import probe

    home = Home.open()
    with suppress(NoPeer), Client.open(home.path) as client:
        return client.ask(Checks, "try_gpus").checks
    options = saved_options(home)
    devices = gpu_devices.still_offered(options.gpus or "all")
    return gpu_trials.checks(devices, sandbox_of(probe(), home, shares_of(options)))


def _ports(home: Home) -> Check:
    import trio

    from dht.address import format_address
    from dht.network import RealNetwork
    from grid.peer.network.listening import free_address

    try:
        address = trio.run(free_address, home, saved_options(home), RealNetwork())
    except ConfigError as error:
        return Check(
            "ports",
            ok=False,
            text=error.message,
            hint="choose another port: grid set --listen HOST:PORT",
        )
    return Check("ports", ok=True, text=f"TCP and UDP {format_address(address)} are free")
