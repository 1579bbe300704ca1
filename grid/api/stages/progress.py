"""Shows the progress of long maps in a Jupyter notebook.

Each cell gets at most one display, with a line for each of its latest long maps. The lines read as
those of `grid submit` on a terminal. They are published through the kernel's IPython shell as HTML
and as plain text, and are updated by their display id, so they need no widgets. IPython is used
only if the process has already imported it.

A map does nothing for its bar. A background thread looks at the maps a few times a second, and runs
only while some of them are unfinished. An ordered map receives its results in order, so one slow
task would stall a bar that counts them. The thread therefore asks the peer how many tasks have
ended, and how much time is left.

A program that executes a notebook stops listening when the last cell ends. The displays are
therefore also brought up to date at the end of each cell, in the kernel's own thread.
"""

from __future__ import annotations

import contextlib
import contextvars
import html
import os
import threading
import time
from typing import TYPE_CHECKING, Any

from grid.api.errors import GridError
from grid.api.module_lookup import if_imported
from grid.ipc import wire
from grid.ipc.phrases import bar, format_duration, plural, progress_words
from grid.platform import signals

if TYPE_CHECKING:
    from grid.api.stages.map_stage import MapStage

LONG_S = 1.0
"""A map gets a bar once it has run for this long."""
INTERVAL_S = 0.25
"""The time between two updates of a display."""
LINES_MAX = 4
"""A cell shows at most this many maps, because it may call `map` in a loop."""
NAME_CHARS_MAX = 80


class Meter:
    """The progress of one map. `stage` is None once the map has ended."""

    def __init__(self, stage: MapStage) -> None:
        self.stage: MapStage | None = stage
        self.name = stage.name[:NAME_CHARS_MAX]
        self.began_s = time.monotonic()
        self.done = self.failed = 0
        self.total: int | None = None
        self.left_s = 0
        """The peer's estimate of the remaining time, or 0 if it has none."""
        self.words = ""

    def ask_peer(self) -> None:
        """Count the tasks that have ended, including those whose results haven't arrived yet."""
        stage = self.stage
        if stage is not None and not stage.has_ended:
            with contextlib.suppress(GridError):
                reply = stage.session.requests.ask(
                    lambda id_: wire.CountEnded(id_, stage.number, self.total)
                )
                self.done, self.failed, *estimate = map(int, reply.text.split())
                self.left_s = estimate[0] if estimate else 0

    def update(self) -> None:
        """Bring the counts and their text up to date, and let go of a map that has ended."""
        if (stage := self.stage) is None:
            return
        # This is read before the counts, so that the counts of an ended map are its last.
        has_ended = stage.has_ended
        (done, failed) = stage.arrivals
        self.done, self.failed = max(self.done, done), max(self.failed, failed)
        # `stage.total` is set once all items are sent. Until then, `expected` has the length of the
        # input, or None if that is unknown.
        self.total = stage.expected if stage.total is None else stage.total
        elapsed_s = time.monotonic() - self.began_s
        duration = format_duration(round(elapsed_s))
        is_complete = self.done + self.failed == stage.total
        if is_complete:
            words = [plural(self.done, "task"), f"in {duration}"]
        elif has_ended:
            words = [*progress_words(self.done, self.total), f"stopped after {duration}"]
        else:
            per_s = self.done / max(elapsed_s, LONG_S)
            words = progress_words(self.done, self.total, per_s, self.left_s)
        if self.failed:
            words.append(f"{self.failed:,} failed")
        self.words = "  ".join(words)
        if is_complete or has_ended:
            self.stage = None

    def as_text(self) -> str:
        return f"{self.name}  {bar(self.done, self.total or 0)}  {self.words}"

    def as_html(self) -> str:
        # A progress element without a value is animated, which suits a map of unknown length.
        is_endless = self.total is None and self.stage is not None
        done = self.done if self.total else 0
        value = "" if is_endless else f' value="{done}"'
        element = f'<progress max="{self.total or 1}"{value}></progress>'
        return f"{html.escape(self.name)}  {element}  {self.words}"


class Display:
    """The bars of one cell."""

    def __init__(self, publisher: Any) -> None:
        self.young: list[Meter] = []
        """The maps that have not run for `LONG_S` yet."""
        self.meters: list[Meter] = []
        """The long maps that are shown or still running, oldest first."""
        self._earlier = 0
        """The number of long maps that have ended and are no longer shown."""
        self._publisher = publisher
        self._cell = contextvars.copy_context()
        """The kernel chooses the cell for an output by a context variable."""
        self._id = os.urandom(16).hex()
        self._text = ""

    @property
    def is_over(self) -> bool:
        return not self.young and not any(meter.stage for meter in self.meters)

    def drop_short(self) -> None:
        """Forget the maps that ended before they got a bar."""
        self.young = [each for each in self.young if each.stage and not each.stage.has_ended]

    def choose(self) -> list[Meter]:
        """Give a bar to each map that has become long, and return the maps that need a count."""
        self.drop_short()
        while self.young and time.monotonic() - self.young[0].began_s >= LONG_S:
            self.meters.append(self.young.pop(0))
        return [meter for meter in self.meters if meter.stage][:LINES_MAX]

    def draw(self) -> None:
        """Publish the bars if they have changed. Ended maps make room for running ones."""
        for meter in self.meters:
            meter.update()
        ended = [meter for meter in self.meters if meter.stage is None]
        for meter in ended[: max(len(self.meters) - LINES_MAX, 0)]:
            self.meters.remove(meter)
            self._earlier += 1
        shown = self.meters[:LINES_MAX]
        hidden_count = self._earlier + len(self.meters) - len(shown)
        footer = [f"and {plural(hidden_count, 'other map')}"] if hidden_count > 0 else []
        text = "\n".join([*map(Meter.as_text, shown), *footer])
        if text != self._text:
            lines = "\n".join([*map(Meter.as_html, shown), *footer])
            self._publish({"text/plain": text, "text/html": f"<pre>{lines}</pre>"})
            self._text = text

    def _publish(self, data: dict[str, str]) -> None:
        # An update finds its display by the id. It is sent on behalf of whichever cell runs now,
        # because some clients ignore the messages of earlier cells.
        is_update = bool(self._text)
        context = contextvars.Context() if is_update else self._cell
        # The kernel may be shutting down, and a bar must never break a map.
        with contextlib.suppress(Exception):
            context.run(
                self._publisher.publish, data, transient={"display_id": self._id}, update=is_update
            )


class Bars:
    """The displays of one kernel, and the thread that updates them."""

    def __init__(self, shell: Any) -> None:
        self.shell = shell
        self._lock = threading.RLock()
        self._current: Display | None = None
        """The display of the running cell, once that cell has called `map`."""
        self._live: dict[Display, None] = {}
        """The displays with unfinished maps."""
        self._has_thread = False
        shell.events.register("post_run_cell", self._end_cell)

    def add(self, stage: MapStage) -> None:
        """Show the progress of a map in the running cell, if the map takes long."""
        with self._lock:
            display = self._current = self._current or Display(self.shell.display_pub)
            # A map that has ended may hold unread results in memory, so drop it early. Doing that
            # for each new map would take quadratic time with many maps, so those are left to the
            # thread.
            if len(display.young) <= LINES_MAX:
                display.drop_short()
            display.young.append(Meter(stage))
            self._live[display] = None
            if not self._has_thread:
                thread = stage.session.start_thread("grid-progress", self._run)
                self._has_thread = thread is not None

    def _end_cell(self, result: object = None) -> None:
        with self._lock:
            if self._current is not None:
                self._current.choose()
            self._current = None
            self._draw()

    def _draw(self) -> None:
        for display in list(self._live):
            display.draw()
            if display.is_over:
                del self._live[display]

    def _run(self) -> None:
        # Block signals in this thread, so that they go to the user's threads.
        signals.refuse()
        while True:
            time.sleep(INTERVAL_S)
            with self._lock:
                meters = [meter for display in self._live for meter in display.choose()]
            for meter in meters:
                meter.ask_peer()
            with self._lock:
                self._draw()
                if not self._live:
                    self._has_thread = False
                    return


_bars: Bars | None = None


def watch(stage: MapStage) -> None:
    """Give a new map a bar, if this process is a notebook's kernel and bars aren't turned off."""
    global _bars
    get_shell = if_imported("IPython", "get_ipython")
    if get_shell is None or stage.session.worker or os.environ.get("GRID_PROGRESS") == "0":
        return
    # IPython on a terminal has no kernel, and can't update a display.
    if getattr(shell := get_shell(), "kernel", None) is not None:
        if _bars is None or _bars.shell is not shell:
            _bars = Bars(shell)
        _bars.add(stage)
