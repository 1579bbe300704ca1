"""Takes the hosts of one `grid add` through their steps, one host at a time.

A restart takes one copy of a job's log and files away for a moment. The rule is therefore that a
peer may restart only if the grid has recovered from the restart before: that peer is back, each
running job has a leader and as many live replicas as it had, and no blob waits for a copy.

That rule can't hold for a peer whose release is incompatible with this one. The grid is split until
the last such peer has restarted, so the split must be short. All hosts then get two sessions: the
first ones only install the release, and the second ones restart the peers. An incompatible peer
restarts without waiting, and none restarts if a host has failed in its first session.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil

import grid
from cli.adding import release
from cli.adding.session import converse
from cli.display.console import console
from cli.options import call_peer
from cli.records import Added
from grid.ipc.answers.following import Problem
from grid.ipc.answers.jobs import Description, JobRow
from grid.ipc.answers.status import Status
from grid.ipc.control_client import ControlError, typed
from grid.ipc.release import can_talk

INVITE_S: Final = 300.0
"""The lifetime of a host's invite, which is used at once."""
BACK_S: Final = 60.0
"""The time in which a host's peer must answer this machine after it has started."""
SAFE_S: Final = 600.0
"""The time that the grid has to recover from a restart. A gigabit network copies 60 GB in it."""
POLL_S: Final = 0.5
INSTALLED: Final = "installed"
"""The outcome of a session that has left the release on a host, and postponed the restart."""


def account() -> str:
    """Return a text that identifies this account on this machine, so that it can skip itself.

    The boot time tells apart clones that have the same host name.
    """
    return f"{socket.gethostname()} {psutil.boot_time():.0f} {Path.home()}"


def _status() -> Status:
    return typed(Status, call_peer("status"))


def _alive_ids(status: Status) -> set[str]:
    return {each.id for each in status.peers if each.state == "alive"}


def _live_jobs(status: Status) -> list[JobRow]:
    return [each for each in status.jobs if each.state in ("pending", "running")]


def _wait(obstacle: Callable[[], str], deadline_s: float) -> str:
    """Wait until `obstacle` returns "" or the deadline has passed, and return its last answer."""
    shown = ""
    while (why := obstacle()) and time.monotonic() < deadline_s:
        if why != shown:
            console.note(f"  waiting: {why}")
        shown = why
        time.sleep(POLL_S)
    return why


@dataclass
class Rollout:
    """The state that one `grid add` keeps from host to host."""

    settings: dict[str, Any]
    """The values of the options of `grid join`, which each host checks for itself."""
    terms: dict[str, Any]
    """The parameters of the request for an invite."""
    python: str | None
    home: str | None
    """The hosts' interpreter and their peers' data folder, or None for the defaults."""
    _names: dict[str, str] = field(default_factory=dict)
    """The host name of each peer that this command has handled, by the peer's id."""
    _restarted: Added | None = None
    """The host whose peer was restarted last."""
    _replicas: dict[str, int] = field(default_factory=dict)
    """The number of live replicas that each job had before the last restart."""
    _deadline_s: float = 0.0
    """The end of the wait for recovery, or 0 if no wait has begun since the last restart. All hosts
    share it, so a stuck grid costs only one wait.
    """
    _incompatible: set[str] = field(default_factory=set)
    """The ids of the peers that are known to have run an incompatible release."""
    _is_installed_everywhere: bool = False

    def __post_init__(self) -> None:
        status = _status()
        self._names[status.me] = socket.gethostname()
        self._incompatible = {each.id for each in status.peers if each.state == "incompatible"}
        self._orders = {
            "grid": status.grid,
            "release": release.identity()[0],
            "account": account(),
            "home": self.home,
            "settings": self.settings,
        }

    def run(self, hosts: list[str]) -> Iterator[Added]:
        """Install, join or upgrade the hosts, and yield the result of each when it is final."""
        postponed = []
        failed = []
        for number, host in enumerate(hosts, 1):
            console.note(f"{host} ({number} of {len(hosts)})")
            result = self._visit(host)
            if result.outcome == INSTALLED:
                postponed.append(result)
                continue
            if result.problem:
                failed.append(host)
            yield result
        self._is_installed_everywhere = True
        # The incompatible peers go first, because jobs can't recover without them.
        for result in sorted(postponed, key=lambda each: each.peer not in self._incompatible):
            if failed:
                message = f"its peer was not restarted, because {', '.join(failed)} failed"
                hint = "fix that or leave it out, and run this again"
                yield Added(
                    result.host, "failed", result.peer, [], Problem("unsafe", message, hint)
                )
            else:
                console.note(f"{result.host} (restart)")
                del self._names[result.peer]
                yield self._visit(result.host)

    def _visit(self, host: str) -> Added:
        """Run one session with a host. A failure is returned, and not raised."""
        result = Added(host, "failed", "", [], None)
        try:
            final_report = converse(host, self.python, partial(self._answer, result))
            # `_wait` returns a reason only if the peer is still absent at the deadline.
            if final_report["outcome"] not in ("skipped", INSTALLED) and _wait(
                lambda: self._why_absent(result, _status()), time.monotonic() + BACK_S
            ):
                message = "its peer is running, but this machine gets no answer from it"
                raise ControlError("unreachable", message, "type there: grid doctor")
            result.outcome = final_report["outcome"]
        except ControlError as error:
            result.problem = Problem(error.code, error.message, error.hint)
        return result

    def _answer(self, result: Added, step: str, facts: Any) -> bytes:
        """Return the answer to a message of a host. Raises ControlError to end its session.

        `step` is the message's type, and `facts` holds its fields. `bootstrap.py` asks for the hash
        of the "release" and, if the host lacks it, for the "size" and the bytes of its "archive".
        `agent.py` then asks for its "orders" (the grid and the settings), reports its peer's id
        with "member", and may ask for an "invite" or for permission to "restart". A "note" is a
        warning for the user.
        """
        answer: object = None
        match step:
            case "release":
                answer = self._orders["release"]
            case "size":
                console.note("  installing")
                answer = len(release.tarball(**facts))
            case "archive":
                return release.tarball(**facts)
            case "note":
                result.notes.append(facts["text"])
                return b""
            case "orders":
                answer = self._orders
            case "member":
                answer = self._is_new(result, **facts)
            case "invite":
                console.note("  joining")
                answer = call_peer("invite", uses=1, expires_s=INVITE_S, **self.terms)["invite"]
            case "restart":
                answer = self._permit_restart(result, **facts)
        return json.dumps(answer).encode() + b"\n"

    def _is_new(self, result: Added, peer: str, name: str) -> bool:
        """Record the host's peer, and return False if this command has handled it already.

        Raises ControlError if another machine has reported the same peer.
        """
        result.peer, is_new = peer, peer not in self._names
        if (first_host := self._names.setdefault(peer, name)) != name:
            raise ControlError(
                "twin",
                f"it uses the same data folder as {first_host}, whose disk or machine id it shares",
                "give it its own folder with --home DIR, on its own disk",
            )
        return is_new

    def _permit_restart(self, result: Added, version: str) -> bool:
        """Return True when the host's peer may restart, or False if that is postponed.

        `version` is the peer's. Raises ControlError if it must not restart.
        """
        if not can_talk(grid.__version__, version):
            self._incompatible.add(result.peer)
        if self._incompatible and not self._is_installed_everywhere:
            return False
        if result.peer not in self._incompatible:
            self._wait_until_safe(result)
        self._restarted = result
        console.note("  updating its peer")
        return True

    def _wait_until_safe(self, result: Added) -> None:
        """Return when the grid can spare the host's peer. Raises ControlError if it can't."""
        self._deadline_s = self._deadline_s or time.monotonic() + SAFE_S
        replicas: dict[str, int] = {}
        if why := _wait(lambda: self._why_restart_is_unsafe(replicas), self._deadline_s):
            hint = "see: grid status. When that is fixed, run this again"
            raise ControlError("unsafe", f"its peer was not restarted, because {why}", hint)
        # A job without a second replica usually belongs to `grid.connect()`, and would end with
        # the peer that leads it.
        for job in _live_jobs(_status()):
            if job.leader == result.peer and job.replicas <= 1:
                message = f"its peer was not restarted, because only it has the job {job.name}"
                raise ControlError("jobs-here", message, "run this again when that job has ended")
        self._replicas = replicas
        self._deadline_s = 0.0

    def _why_restart_is_unsafe(self, replicas: dict[str, int]) -> str:
        """Return why no peer may restart now, or "" if one may.

        The number of live replicas of each running job is written into `replicas`.
        """
        status = _status()
        alive = _alive_ids(status)
        outdated = {each.id for each in status.updates}
        for job in _live_jobs(status):
            # If the job can't be described, this empty description gives it 0 live replicas.
            description = Description()
            with suppress(ControlError):
                description = typed(Description, call_peer("show", job=job.id))
            replicas[job.id] = (
                len(alive & {*description.replicas}) if description.leader in alive else 0
            )
            # A job can't regain more replicas than there are machines that may hold one. An
            # upgraded leader may drop the machines of an older release, so those count only
            # while they are still replicas.
            eligible = alive - outdated.difference(description.replicas)
            replicas_needed = min(self._replicas.get(job.id, 0), len(eligible))
            if description.uncopied_bytes or (
                replicas[job.id] < replicas_needed and not description.ended_s
            ):
                return f"the job {job.name} lacks some of its copies"
        return self._why_absent(self._restarted, status) if self._restarted else ""

    def _why_absent(self, result: Added, status: Status) -> str:
        return "" if result.peer in _alive_ids(status) else f"{result.host} is not back in the grid"
