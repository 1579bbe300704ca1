"""Shows the output and progress of a job that was just submitted, until the job ends.

`grid submit` and `grid sql` use this module. This machine's peer sends the job's events as a stream
over a local socket. If the connection breaks, for example because the peer restarts, `OutputStream`
reconnects. It tells the peer the number of bytes of stdout and stderr that it has shown, so the
output continues without gaps or repetitions.

Ctrl-C only stops the display, and the job keeps running. The exception is a job on a local
grid, which is a temporary grid that ends with the command.
"""

from __future__ import annotations

import io
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from cli.display.console import StdoutClosed, console
from cli.display.progress import Prints, Progress
from cli.display.text import short
from cli.errors import GRID_FAILED, Failure
from cli.interrupts import handled
from grid.ipc.answers.following import Accepted, Ending, Piece, Printed, PrintedTexts
from grid.ipc.control_client import (
    Client,
    ConnectionLost,
    ControlError,
    NoPeer,
    NotAMember,
    Stream,
    typed,
)
from grid.protocol.transcript import Transcript

if TYPE_CHECKING:
    from cli.staging import Staging

RECONNECT_S = 15.0
"""The time to keep trying to reconnect. A peer needs a few seconds after a restart or a wake-up."""
RETRY_INTERVAL_S = 0.25

OnAccepted = Callable[[str], None]
"""A function that is called with a job's id when the peer accepts the job."""


class Detached(Exception):
    """The command stopped following the job, because of Ctrl-C or because stdout was closed."""


class OutputStream:
    """Shows one job until it ends. The attribute `client` is replaced after each reconnect."""

    def __init__(self, home: Path, client: Client, *, is_local_grid: bool = False) -> None:
        self.staging: Staging | None = None
        """The folder into which the peer downloads finished files while the job runs."""
        self._home = home
        self._is_local_grid = is_local_grid
        self.client = client
        self.job = ""
        # Each stream's `Transcript` has the offset `at` up to which it was shown, and a hash of
        # those bytes. 1 and 2 are the file descriptors.
        self._shown = {"stdout": Transcript(1), "stderr": Transcript(2)}
        # *Prints* are live copies of what running tasks write, and are separate from the job's
        # output. They resume at the position "from_print", which is valid only for the leader "by".
        self._print_at = {"from_print": 0, "by": ""}
        self._outcome: Ending | None = None
        self._progress = Progress()
        self._prints = Prints("")

    @property
    def has_printed(self) -> bool:
        """True if any of the job's stdout has been shown."""
        return self._shown["stdout"].at > 0

    def run(self, stream: Stream, on_accepted: OnAccepted) -> Ending:
        """Show the events of a `submit` or `follow` request, and return the job's outcome.

        Raises Detached if the user stops watching, and ControlError if the request fails.
        """
        try:
            while True:
                try:
                    for name, data, body in stream:
                        self._show(name, data, body, on_accepted)
                    break
                except ConnectionLost:
                    stream = self._reconnect()
        except (KeyboardInterrupt, StdoutClosed):
            # A second Ctrl-C must not suppress the message about what happens to the job.
            with handled(signal.SIG_IGN):
                self._progress.close()
                self._leave()
        finally:
            self._progress.close()
            self._prints.close()
        if self._outcome is None:
            raise ControlError(
                "internal",
                "this machine's peer stopped reporting on the job without saying how it ended",
                "to see the job's state: grid jobs",
            )
        return self._outcome

    def _show(self, name: str, data: object, body: bytes, on_accepted: OnAccepted) -> None:
        if name in ("stdout", "stderr"):
            write = console.raw if name == "stdout" else console.raw_stderr
            write(self._unseen(name, typed(Piece, data).offset, body))
        elif name == "prints":
            prints, unread = typed(PrintedTexts, data), io.BytesIO(body)
            for text in prints.texts:
                self._show_print(text, unread.read(text.size))
            self._print_at = {"from_print": prints.next, "by": prints.by}
        elif name == "accepted":
            self.job = typed(Accepted, data).job
            self._prints = Prints(self.job)
            on_accepted(self.job)
        elif name == "final":
            self._outcome = typed(Ending, data)
        else:
            self._progress.take(name, data)

    def _show_print(self, event: Printed, body: bytes) -> None:
        # Text that a task writes to stdout is also sent with the task's result, and then appears in
        # the script's stdout. On a terminal, showing this event too would print the text twice.
        if event.fd != 1:
            self._prints.show(event.stage, event.index, body)
        elif not sys.stdout.isatty():
            self._prints.show_copy(event.stage, event.index, body)

    def _unseen(self, name: str, offset: int, body: bytes) -> bytes:
        """Return the part of an output event's `body` that has not been shown yet."""
        transcript = self._shown[name]
        new = body[max(transcript.at - offset, 0) :]
        transcript.add(new)
        return new

    def _reconnect(self) -> Stream:
        self.client.close()
        if self._is_local_grid or not self.job:
            raise ConnectionLost
        return reconnect(self.job, self._ask_again, self.staging)

    def _ask_again(self) -> Stream:
        self.client = Client.open(self._home)
        if self.staging:
            self.staging.begin(self.client)
        offsets = {f"from_{name}": transcript.at for name, transcript in self._shown.items()}
        # A span is (descriptor, start, end, hash) of the bytes that were shown.
        shown = [span for transcript in self._shown.values() for span in transcript.spans()]
        return self.client.stream(
            "follow", job=self.job, prints=True, shown=shown, **offsets, **self._print_at
        )

    def _leave(self) -> None:
        """Disconnect, tell the user what happens to the job, and raise Detached."""
        self.client.close()
        id_ = short(self.job)
        if not self.job:
            console.say("Interrupted before the job was accepted: nothing runs")
        elif self._is_local_grid:
            console.say("The job is cancelled: its local grid ends with this command")
        else:
            console.say(
                f"The job keeps running. Follow: grid logs -f {id_}. To cancel it: "
                f"grid cancel {id_}"
            )
        if self.staging:
            # Say where the files are that were downloaded so far.
            self.staging.mention()
        raise Detached


def reconnect(job: str, ask: Callable[[], Stream], staging: Staging | None) -> Stream:
    """Call `ask` until it reaches this machine's peer again, and return its stream.

    Raises Failure if the peer doesn't come back within `RECONNECT_S`. The job may still be running.
    """
    console.alert(
        "Lost the connection to this machine's peer; the job continues on the other machines. "
        "Waiting for the peer …"
    )
    deadline = time.monotonic() + RECONNECT_S
    while True:
        try:
            return ask()
        except NotAMember:
            raise
        except (NoPeer, ConnectionLost):
            if time.monotonic() > deadline:
                break
        time.sleep(RETRY_INTERVAL_S)
    if staging:
        staging.mention()
    how = (
        f"on another machine of the grid: grid logs -f {short(job)}; or follow it here, "
        "after restarting the peer with grid join -d"
    )
    text = "this machine's peer is gone; the job continues if another machine has a copy"
    raise Failure("peer-lost", text, f"follow it {how}", status=GRID_FAILED)
