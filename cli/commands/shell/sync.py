"""Makes the user's edits follow into a shell job, for as long as a visit lasts.

Each connection of the visit begins by catching up, so that its command never runs stale code. A
thread then sends what changes, over a connection of its own.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cli.commands.shell.notices import Notices
from cli.display.console import console
from grid.ipc import frames, terminal
from grid.ipc.answers.watching import Place
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.control_client import Client, ControlError
from grid.ipc.errors import PackError
from grid.peer.home import Home

if TYPE_CHECKING:
    from cli.commands.shell.mirror import Mirror
    from cli.commands.shell.uploader import Uploader
    from cli.commands.shell.watch import Watch

RETRY_S: Final = 1.0
"""The pause before a lost connection is made again."""
LAST_TRANSFER_S: Final = 2.0
"""The time that a transfer gets to end when the visit does."""


class Sync:
    """Sends the edits of one visit. It does nothing before `begin`."""

    def __init__(self) -> None:
        self.notices = Notices()
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        self._channel: Channel | None = None

    def begin(self, home: Home, job: str, show: Callable[[str], None]) -> None:
        """Catch up, and go on in the background, if this is the folder of the job's submission.

        Raises ChannelClosed if the shell can't be reached, and ControlError if the edits can't be
        recorded, since the visit's command would then run stale code.
        """
        from cli.commands.shell.watch import EVERYTHING, Watch
        from cli.history import RecordError

        is_first = self._thread is None
        self._end(0.0)
        stop = self._stop = threading.Event()
        self.notices.show = show
        try:
            if not (connected := self._connect(home, job)):
                return
            mirror, uploader = connected
            # The watch comes first, so that no edit falls between the two.
            watch = Watch(mirror.folders, stop)
            pending = self._update(mirror, uploader, {*EVERYTHING}, must_record=True)
        except ControlError as error:
            raise ChannelClosed(error.message) from None
        except RecordError as error:
            text = f"your edits can't be sent, because {error.filename} can't be written"
            hint = "make room on its disk, or add --no-sync"
            raise ControlError("disk", f"{text}: {error.strerror}", hint) from None
        if is_first:
            self.notices.flush(console.warn)

        def follow() -> None:
            with contextlib.closing(watch):
                self._follow(watch, mirror, uploader, pending, lambda: self._enter(home, job))

        self._thread = threading.Thread(target=follow, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop sending, and show the messages that have met no prompt."""
        self._end(LAST_TRANSFER_S)
        self.notices.flush(console.warn)

    def _end(self, patience_s: float) -> None:
        self._stop.set()
        if self._thread is not None:
            self._thread.join(patience_s)
        if self._channel is not None:
            self._channel.close()
        # It saves its record, unless it is still waiting for another command's lock.
        if self._thread is not None:
            self._thread.join(LAST_TRANSFER_S)

    def _connect(self, home: Home, job: str) -> tuple[Mirror, Uploader] | None:
        from cli.commands.shell.mirror import Mirror
        from cli.commands.shell.uploader import Uploader
        from cli.history import History
        from grid.packing.inputs import holds_home

        with Client.open(home.path) as client:
            history = History.of(home.path, client, job)
        folder = history.originals.folder
        if history.is_in_place or not folder or holds_home(folder) or not _is_in(folder):
            return None
        uploader = Uploader(self._enter(home, job), history, self.notices.add)
        uploader.inspect("")
        return Mirror(history, self.notices.add), uploader

    def _enter(self, home: Home, job: str) -> Channel:
        with Client.open(home.path) as client:
            client.ask(Place, "enter", job=job, stage=None, index=None)
            self._channel = Channel(client.detach(), terminal.from_server_decoder)
        return self._channel

    def _follow(
        self,
        watch: Watch,
        mirror: Mirror,
        uploader: Uploader,
        pending: set[str],
        enter: Callable[[], Channel],
    ) -> None:
        """Send changes until the stop. Those that fail stay `pending`."""
        while not watch.stop.is_set():
            try:
                if changed := watch.wait(mirror.sizes):
                    pending |= changed
                    pending = self._update(mirror, uploader, pending)
            except (ChannelClosed, frames.FrameError):
                while pending and not watch.stop.wait(RETRY_S):
                    with contextlib.suppress(ControlError, ChannelClosed, frames.FrameError):
                        uploader.reconnect(enter())
                        pending = self._update(mirror, uploader, pending)
                        break

    def _update(
        self, mirror: Mirror, uploader: Uploader, changed: set[str], *, must_record: bool = False
    ) -> set[str]:
        """Send changes, and return those to try again with the next. Raises ChannelClosed."""
        from cli.history import RecordError

        try:
            mirror.update(uploader, changed)
        except ChannelClosed:
            raise
        except (PackError, OSError) as error:
            if must_record and isinstance(error, RecordError):
                raise
            self.notices.add(f"your latest edits have not reached the shell: {error}")
            return changed
        return set()


def _is_in(folder: str) -> bool:
    try:
        return Path(os.getcwd()).is_relative_to(folder)
    except OSError:
        return False
