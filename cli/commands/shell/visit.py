"""Connects the user to a command in a job, until that ends or the user leaves.

A shell job's *main terminal* outlives its connections. If one breaks, the visit connects again and
says how much output it has had, so that it misses none and repeats none. Any other command ends
with its connection, as it does under ssh.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import signal
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from cli.commands.results import logs, point_to_results, print_log, see_files
from cli.commands.shell import keyboard
from cli.commands.shell.keyboard import Keyboard
from cli.commands.shell.sync import Sync
from cli.display.console import console
from cli.display.text import clean, short
from cli.errors import DETACHED, GRID_FAILED, status_of_outcome
from cli.interrupts import termination_raises
from cli.selection import ENDED
from cli.submitting import folders, reruns
from grid.ipc import frames, terminal, terminal_modes
from grid.ipc.answers.following import File, Result
from grid.ipc.answers.jobs import IDLE_REMARK, Description, Explanation
from grid.ipc.answers.watching import Place
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.control_client import Client, ConnectionLost, ControlError, NoPeer
from grid.ipc.phrases import format_duration, format_size
from grid.peer.home import Home
from grid.protocol.traits import Trait

RETRY_S: Final = 0.2
"""The longest pause between attempts to enter a job that isn't running or can't be reached."""
FIRST_RETRY_S: Final = 0.02
"""The first pause is short, because a new shell usually starts in a moment."""
UNATTENDED_S: Final = 60.0
"""Without a terminal, a lost connection is tried again for this long. A laptop can't tell a dead
host from its own cut cable, and a script can't decide to stop waiting.
"""
QUIET_S: Final = 2.0
"""The reason for a wait is looked up at this interval, so that a short wait needs no words."""
PASSING: Final = "not-running", "unreachable"
RECONNECTING: Final = "the connection was lost, and is being restored. Ctrl-C stops trying"


class JobEnded(Exception):
    """The job has ended, and can't be entered."""


@dataclass
class Visit:
    """One run of `grid shell`. Without a `command`, it gets a main terminal or else a shell."""

    home: Home
    job: str
    task: tuple[int, int] | None = None
    command: Sequence[str] = ()
    is_new: bool = False
    """True if the job was submitted for this visit."""
    syncs: bool = False
    """True if the user's edits are to follow into the job."""
    _sync: Sync = field(default_factory=Sync)
    _keyboard: Keyboard = field(default_factory=Keyboard)
    _attached: terminal.Attached | None = None
    """The server's answer on the latest connection."""
    _offset: int = 0
    _last_byte: bytes = b"\n"
    _has_lost_output: bool = False
    _has_ended: bool = False
    _explain_at_s: float = 0.0
    _told_kind: str = ""
    """The kind of the latest reason for waiting that the user was told."""
    _has_told_doubt: bool = False

    def run(self) -> int:
        """Return the exit status of `grid shell`. Raises ControlError."""
        id_ = short(self.job)
        try:
            with termination_raises():
                exit_ = self._converse()
        except JobEnded:
            return self._finish() if self._is_main or self.is_new else self._come_too_late()
        except KeyboardInterrupt:
            if self._is_main:
                console.say(f"The shell goes on. To return to it: grid shell {id_}")
            return 0 if self._keyboard.has_detached else DETACHED
        except BrokenPipeError:
            return 128 + signal.SIGPIPE
        if exit_ is None:
            console.say(f"The terminal was opened elsewhere. To take it back: grid shell {id_}")
            return DETACHED
        if exit_.goes_on:
            console.say(f"The shell goes on. To return to it: grid shell {id_}")
            return 0
        status = (
            self._finish(has_seen_end=keyboard.has_terminal()) if self._is_main else exit_.status
        )
        return GRID_FAILED if self._has_lost_output else status

    @contextlib.contextmanager
    def cancelling_if_unused(self) -> Iterator[None]:
        """Cancel a new job that was never entered. It would hold a GPU that nobody knows of."""
        try:
            yield
        finally:
            if self.job and self._attached is None and not self._has_ended:
                with Client.open(self.home.path) as client:
                    client.call("cancel", job=self.job)
                console.say(f"The shell {short(self.job)} was cancelled before it began")

    @property
    def _is_main(self) -> bool:
        return self._attached is not None and self._attached.ticket != 0

    def enter(self) -> tuple[Channel, str]:
        """Wait until the job runs, and return a connection to its shell server and its machine.

        Raises JobEnded or ControlError.
        """
        stage, index = self.task or (None, None)
        self._explain_at_s = time.monotonic() + QUIET_S
        self._has_told_doubt = False
        is_unattended = self._is_main and not keyboard.has_terminal()
        give_up_at_s = time.monotonic() + (UNATTENDED_S if is_unattended else math.inf)
        pause_s = FIRST_RETRY_S
        while time.monotonic() < give_up_at_s:
            try:
                with Client.open(self.home.path) as client:
                    try:
                        place = client.ask(Place, "enter", job=self.job, stage=stage, index=index)
                        return Channel(client.detach(), terminal.from_server_decoder), place.machine
                    except ControlError as error:
                        self._wait_or_raise(client, error)
            except ControlError as error:
                # A laptop that has just woken may not have found its grid, or its own peer, again.
                is_passing = isinstance(error, NoPeer | ConnectionLost) or error.code in PASSING
                if not (self._is_main and is_passing):
                    raise
            time.sleep(pause_s)
            pause_s = min(1.25 * pause_s, RETRY_S)
        raise ControlError(
            "connection-lost",
            f"the shell's machine has been out of reach for {format_duration(UNATTENDED_S)}",
            f"if the shell still runs, return to it with: grid shell {short(self.job)}",
        )

    def _wait_or_raise(self, client: Client, error: ControlError) -> None:
        """Raise JobEnded or `error`, unless a later attempt to enter may succeed."""
        description = client.ask(Description, "show", job=self.job)
        # A machine that is cut off may wrongly think that the job has failed.
        if description.state in ENDED and not description.failed_alone:
            self._has_ended = True
            raise JobEnded from None
        if error.code not in (*PASSING, "task-ended" if self._is_main else ""):
            raise error
        if description.failed_alone and not self._has_told_doubt:
            self._has_told_doubt = True
            self._notice(
                "the shell's machine is off, or this one is cut off from it. If it is gone for "
                f"good, type Ctrl-C and grid retry {short(self.job)}"
            )
        if self._attached is None and time.monotonic() > self._explain_at_s:
            self._explain_at_s = time.monotonic() + QUIET_S
            self._say_why(client, error.message)

    def _say_why(self, client: Client, error: str) -> None:
        """Say what the visit waits for, unless the last reason was of the same kind."""
        # The job's own reasons say nothing about one task.
        reasons = [] if self.task else client.ask(Explanation, "explain", job=self.job).reasons
        kind = " ".join(reason.code for reason in reasons) or error
        if kind != self._told_kind:
            why = "; ".join(reason.text or reason.code for reason in reasons) or error
            # The running task is the very one to be entered, but would be taken for another job's.
            if kind in ("running", "elsewhere"):
                why = "the job is starting its command"
            ctrl_c = "Ctrl-C cancels the shell" if self.is_new else "Ctrl-C stops waiting"
            console.say(f"Waiting: {clean(why)}. {ctrl_c}.", "cyan")
        self._told_kind = kind

    def _converse(self) -> terminal.Exit | None:
        """Return the command's exit status, or None if another connection has replaced ours."""
        with contextlib.ExitStack() as stack:
            stack.callback(self._sync.close)
            while True:
                channel, machine = self.enter()
                try:
                    if self.syncs:
                        self._sync.begin(self.home, self.job, self._notice)
                    is_first = self._attached is None
                    if (attached := self._attach(channel)) is None:
                        return None
                    if is_first:
                        is_raw = attached.has_terminal and keyboard.has_terminal()
                        self._greet(machine, is_raw=is_raw)
                        stack.enter_context(self._keyboard.reading(is_raw=is_raw))
                        stack.callback(self._end_line)
                    self._keyboard.connect(channel)
                    return self._show_output(channel)
                except (ChannelClosed, frames.FrameError):
                    self._keyboard.disconnect()
                    if self._attached is not None and not self._is_main:
                        raise ControlError(
                            "connection-lost",
                            f"the program on {machine} has ended or moved, or the connection to "
                            "it was lost, and your command has ended with it",
                            f"see: grid status {short(self.job)}",
                        ) from None
                    time.sleep(RETRY_S)
                    self._notice(RECONNECTING, after_loss=True)
                finally:
                    channel.close()

    def _attach(self, channel: Channel) -> terminal.Attached | None:
        earlier = self._attached
        attach = terminal.Attach(
            [*map(os.fsencode, self.command)],
            (os.environ.get("TERM") or "xterm") if keyboard.has_terminal() else "",
            keyboard.size() if keyboard.has_terminal() else (24, 80),
            earlier.ticket if earlier else 0,
            self._offset,
            terminal_modes.read(0) if keyboard.has_terminal() and not earlier else {},
        )
        channel.send(attach)
        answer, _ = channel.receive()
        if not isinstance(answer, terminal.Attached):
            return None
        if (dropped := answer.offset - self._offset) > 0 and (earlier or not answer.has_terminal):
            self._has_lost_output = not answer.has_terminal
            self._notice(f"{format_size(dropped)} of output were dropped while nobody was reading")
        if earlier is None:
            self._keyboard.sent_bytes = answer.input_bytes
        elif not answer.has_terminal and answer.input_bytes != self._keyboard.sent_bytes:
            raise ControlError(
                "connection-lost",
                "a part of the command's input was lost with the connection",
                f"cancel the shell with grid cancel {short(self.job)}, and start it again",
            )
        self._attached, self._offset = answer, answer.offset
        return answer

    def _greet(self, machine: str, *, is_raw: bool) -> None:
        if not (self._is_main and keyboard.has_terminal()):
            return
        if not is_raw:
            console.say("This shell was started without a terminal. Ctrl-C detaches.", "green")
            return
        console.say(
            f"Shell {short(self.job)} on {clean(machine)}. ~. detaches, and exit ends it. "
            "Packages: --with NAME. Internet: --network.",
            "green",
        )

    def _notice(self, text: str, *, after_loss: bool = False) -> None:
        """Print a message among the command's output. One `after_loss` is for a live job only."""
        if after_loss and (self._attached is None or not self._keyboard.is_raw):
            return
        line = f"\r\ngrid: {text}\r\n" if self._keyboard.is_raw else f"grid: {text}\n"
        _write(2, line.encode())

    def _show_output(self, channel: Channel) -> terminal.Exit:
        while True:
            message, body = channel.receive()
            if isinstance(message, terminal.Exit):
                return message
            with self._sync.notices.showing(body):
                _write(2 if message.fd == 2 else 1, body)
            self._offset += len(body)
            self._last_byte = bytes(body[-1:]) or self._last_byte

    def _end_line(self) -> None:
        """Keep later messages, and the user's own prompt, off an unfinished line of a terminal."""
        if self._keyboard.is_raw and self._last_byte != b"\n":
            with contextlib.suppress(OSError):
                _write(1, b"\r\n")

    def _come_too_late(self) -> int:
        """Say how a job has ended without this visit, and fetch a shell's files.

        A user who wanted the main terminal gets the job's exit status. A command or a script's
        input has not run, so ControlError is raised for those.
        """
        id_ = short(self.job)
        with Client.open(self.home.path) as client:
            job = client.ask(Description, "show", job=self.job)
        text = f"{clean(job.name)} ({id_}) has ended{_how_it_ended(job)}"
        if Trait.SHELLS not in job.needs:
            raise ControlError("job-ended", text, f"see: grid status {id_}")
        hint = "To open a new shell: grid shell"
        if keyboard.has_terminal() and not self.command:
            console.say(f"{text}. {hint}" if job.state == "finished" else text)
            return self._finish()
        self._finish()
        raise ControlError("job-ended", text, f"nothing was run. {hint}")

    def _finish(self, *, has_seen_end: bool = False) -> int:
        """Show an ended shell's log, fetch its files, and return its exit status.

        If the user `has_seen_end` on a terminal, an exit status alone is not reported as a failure,
        as under ssh. A plain `exit` passes on the status of whichever command came last.
        """
        with Client.open(self.home.path) as client:
            console.busy("Waiting for the shell's files")
            outcome = client.ask(Result, "result", job=self.job, stdout=False)
            see_files(client, self.job)
            # A shell's log has only the grid's own lines, which name errors and files left behind.
            if has_seen_end and outcome.state == "failed" and not (outcome.error or outcome.signal):
                print_log(client, self.job)
            elif outcome.error or outcome.is_idle or outcome.state != "cancelled":
                logs(self.job, follow=False, task=None, json=False)
            self._fetch_once(client, outcome.files)
            # After a failure, `logs` has made this offer.
            if outcome.state == "cancelled" and not outcome.error:
                reruns.offer(self.home, client, self.job, may_have_retry=True)
        return status_of_outcome(outcome)

    def _fetch_once(self, client: Client, files: Sequence[File]) -> None:
        """Bring an ended shell's files to its `--output` or its folder, or say how to get them."""
        from cli.download import OUTPUT_PREFIX, fetch, fetch_in_place, history_of

        job = client.ask(Description, "show", job=self.job)
        output = folders.output_of(self.home, self.job, job.reuses or "")
        folder = output or folders.of_job(self.home, self.job)
        # A second download would bring back the files that the user has removed since the first.
        if folder and folder == folders.fetched_into(self.home, self.job):
            if files:
                console.say(f"Its files have been fetched into {clean(folder)} already")
            return
        if not output and folder != os.getcwd():
            if files:
                point_to_results(self.job, job)
            return
        history = history_of(self.home.path, client, self.job)
        if output:
            fetch(client, self.job, files, Path(output), OUTPUT_PREFIX, history=history)
        else:
            # The working folder stands for the script's folder, within which files may be written.
            fetch_in_place(client, self.job, files, Path("shell"), [], history=history)
        folders.remember_fetched(self.home, self.job, folder)


def _how_it_ended(job: Description) -> str:
    """Return the words that follow "has ended", or "" if the job's log says it better."""
    for remark in job.remarks or ():
        if remark.code == IDLE_REMARK:
            return f", because {clean(remark.text)}"
    if job.state == "cancelled":
        return ", because it was cancelled"
    return "" if job.error or job.exit_code is None else f" with exit status {job.exit_code}"


def _write(fd: int, data: bytes | bytearray) -> None:
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[os.write(fd, rest) :]
        except BlockingIOError:
            # Another program that shares the descriptor has made it non-blocking.
            select.select([], [fd], [])
