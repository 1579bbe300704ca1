"""Shows a running job's progress on stderr, for `grid submit`, `grid logs` and similar commands.

`Progress` draws a bar for each running stage. If the job is waiting, it also shows why. On a
terminal, the bars stay at the bottom and are redrawn. If stderr is not a terminal, progress is
printed every ten seconds instead, provided that it has changed.

`Prints` shows the text that tasks print. It limits the rate of lines, because a million tasks
would otherwise flood the terminal. `Transfer` shows how far a transfer of files has come.
"""

from __future__ import annotations

import sys
import time
from collections import deque
from typing import TYPE_CHECKING

from cli.display.console import console, is_terminal
from cli.display.text import Line, one_line
from grid.ipc.answers import following
from grid.ipc.answers.jobs import Stage
from grid.ipc.control_client import typed
from grid.ipc.phrases import bar, format_duration, format_size, plural, progress_words
from grid.ipc.wire import ACTOR_PREFIX

if TYPE_CHECKING:
    from dht.core.callbacks import Clock

REDRAW_INTERVAL_S = 0.1
LINE_INTERVAL_S = 10.0
"""The time between progress lines when stderr is not a terminal."""
STAGES_SHOWN = 4
LONG_S = 1.0
"""A finished stage gets a summary line only if it took at least this long, because a job may have
thousands of short stages.
"""
PRINT_LINES_PER_S = 50
"""The rate limit for the lines that tasks print. Faster output could not be read anyway, and `grid
logs JOB --task STAGE:INDEX` shows a task's full output.
"""
PRINT_LINES_BURST = 200
PRINT_LINE_CHARS_MAX = 2000
COPIED_TASKS_MAX = 20
"""If more tasks than this begin to print within `LINE_INTERVAL_S`, only the long ones' stdout is
copied to stderr.
"""
PRINTING_TASKS_MAX = 4096
"""The time of a task's first print is kept for this many tasks, more than run at once."""
RATE_SAMPLES_MAX = 30
"""A transfer's rate is measured over this many of its latest reports."""
USUAL = ("driver", "installing", "starting")
"""The codes for ordinary causes of waiting, which need no action from the user. These causes are
shown dimmed, and all others in yellow.
"""


class Progress:
    """Shows the progress of one job's stages."""

    def __init__(self, now: Clock = time.monotonic, *, lasting: bool = True) -> None:
        """If `lasting` is false, only the temporary progress display is drawn on a terminal. The
        periodic progress lines and the summaries of finished stages are not printed.
        """
        self._now = now
        self._lasting = lasting
        self._first_seen: dict[int, tuple[float, int]] = {}
        """Maps each stage's index to a pair. The first value is the time when the stage was first
        seen. The second is the number of tasks that had finished by that time.
        """
        self._ended: set[int] = set()
        self._next_redraw_s = 0.0
        self._next_line_s = now() + LINE_INTERVAL_S
        self._stages: list[Stage] = []
        self._machines = 0
        self._printed_counts: object = None
        """The counts in the last progress lines. A new estimate alone doesn't add to a log."""
        self._printed_reason = ""
        """The last reason for waiting that was printed. A log gets it once for each wait."""

    def take(self, name: str, data: object) -> None:
        """Handle a "progress", "waiting" or "note" event of the job. Ignore other events."""
        if name == "progress":
            self._update(typed(following.Progress, data))
        elif name == "waiting":
            self._show_waiting(typed(following.Waiting, data))
        elif name == "note":
            console.note(typed(following.Note, data).text)

    def close(self) -> None:
        """Remove the progress bars from the terminal."""
        console.live([])

    def _update(self, event: following.Progress) -> None:
        now_s = self._now()
        # An actor's one task lasts as long as the job, so it has no progress to show. Nor has a
        # stage before its first task.
        stages = [
            each for each in event.stages if each.total and not each.name.startswith(ACTOR_PREFIX)
        ]
        self._stages, self._machines = stages, event.peers
        # A long-running job can create stages indefinitely, so forget the stages that the latest
        # progress event does not list.
        if len(self._first_seen) > 2 * len(stages) + STAGES_SHOWN:
            listed = {stage.index for stage in stages}
            self._first_seen = {
                index: began for index, began in self._first_seen.items() if index in listed
            }
            self._ended &= listed
        for stage in stages:
            index = stage.index
            started_s, _ = self._first_seen.setdefault(index, (now_s, stage.done))
            if _is_complete(stage) and index not in self._ended:
                self._ended.add(index)
                # The job's last line says all about its only task, such as a single command.
                is_only_task = len(stages) == stage.total == 1
                if self._lasting and now_s - started_s >= LONG_S and not is_only_task:
                    console.say_line(self._line(stage, now_s))
        # A terminal gets redrawn bars. A log gets new lines only if a count has changed, or an
        # estimate of the time left has appeared or disappeared.
        counts = [(stage.done, stage.failed, stage.total, bool(stage.left_s)) for stage in stages]
        # An open stage that has caught up may be over, as joblib's are until the script ends.
        busy = [stage for stage in self._running() if stage.done + stage.failed < stage.total]
        if is_terminal(sys.stderr):
            if now_s >= self._next_redraw_s:
                self._next_redraw_s = now_s + REDRAW_INTERVAL_S
                console.live([self._line(stage, now_s) for stage in self._running()])
        elif busy and counts != self._printed_counts and self._time_for_a_line(now_s):
            self._printed_counts, self._printed_reason = counts, ""
            console.say_line(*[self._line(stage, now_s) for stage in busy])

    def _show_waiting(self, event: following.Waiting) -> None:
        # The estimates of the time left don't hold while the job waits, and 0 hides them.
        for stage in self._stages:
            stage.left_s = 0
        lines = [self._line(stage, self._now()) for stage in self._running()]
        if text := one_line(event.text):
            waited = format_duration(max(round(event.for_s), 1))
            style = "dim" if event.code in USUAL else "yellow"
            lines.append([(f"{text[:1].upper()}{text[1:]} … {waited}", style)])
        console.live(lines)
        # A script that runs without tasks is not waiting, so a log needs no line about it.
        is_news = text not in ("", self._printed_reason) and event.code != "driver"
        # An installation may take minutes, so a log hears of it sooner than of other waits.
        is_first = not self._printed_reason
        if is_first and event.code == "installing" and event.for_s >= LINE_INTERVAL_S / 5:
            self._next_line_s = 0.0
        if is_news and not is_terminal(sys.stderr) and self._time_for_a_line(self._now()):
            self._printed_reason = text
            console.say_line(lines[-1])

    def _time_for_a_line(self, now_s: float) -> bool:
        if not self._lasting or now_s < self._next_line_s:
            return False
        self._next_line_s = now_s + LINE_INTERVAL_S
        return True

    def _running(self) -> list[Stage]:
        return [stage for stage in self._stages if stage.index not in self._ended][-STAGES_SHOWN:]

    def _line(self, stage: Stage, now_s: float) -> Line:
        done = stage.done
        total = stage.total
        failed = stage.failed
        started_s, done_at_start = self._first_seen[stage.index]
        elapsed_s = now_s - started_s
        name = stage.name or "tasks"
        if sum(each.name == stage.name for each in self._stages) > 1:
            name += f" (stage {stage.index})"
        failures = [(f"  {failed:,} failed", "red")] if failed else []
        if _is_complete(stage):
            words = [name, plural(done, "task"), f"in {format_duration(elapsed_s)}"]
            return [("  ".join(words), "dim"), *failures]
        rate = (done - done_at_start) / elapsed_s if elapsed_s > 0.2 else 0.0
        words = progress_words(done, total, rate, stage.left_s or 0)
        # The total of an open stage may still grow.
        if stage.open:
            words[0] += "+"
        # This count is the whole job's so far, and includes runs whose results were not used. It
        # could contradict the job's last line, so it is left out of every line that stays.
        if self._machines and is_terminal(sys.stderr):
            words.append(f"on {plural(self._machines, 'machine')}")
        return [
            (f"{name}  ", ""),
            (bar(done, total), "cyan"),
            ("  ".join(["", *words]), ""),
            *failures,
        ]


class Prints:
    """Shows the lines that tasks print, with a [stage:index] prefix and a rate limit."""

    def __init__(self, job: str, now: Clock = time.monotonic) -> None:
        self._job = job
        self._now = now
        # This is a token bucket, in which each printed line costs one token.
        self._tokens = float(PRINT_LINES_BURST)
        self._refilled_s = now()
        self._left_out = 0
        self._first_print_s: dict[tuple[int, int], float] = {}
        self._newest_tasks_s: deque[float] = deque(maxlen=COPIED_TASKS_MAX + 1)
        """The latest values of `_first_print_s`."""

    def show_copy(self, stage: int, index: int, body: bytes) -> None:
        """Show a copy of a task's stdout, unless the task is one of many short ones.

        Their text soon reaches the script's stdout, and its copies would bury what is on stderr.
        """
        now_s, task, newest_s = self._now(), (stage, index), self._newest_tasks_s
        if task not in self._first_print_s:
            self._first_print_s[task] = now_s
            newest_s.append(now_s)
            if len(self._first_print_s) > PRINTING_TASKS_MAX:
                del self._first_print_s[next(iter(self._first_print_s))]
        are_many = len(newest_s) > COPIED_TASKS_MAX and now_s - newest_s[0] < LINE_INTERVAL_S
        if not are_many or now_s - self._first_print_s[task] >= LONG_S:
            self.show(stage, index, body)

    def show(self, stage: int, index: int, body: bytes) -> None:
        """Show the lines in `body` that have text. Lines over the rate limit are only counted."""
        now_s = self._now()
        self._tokens = min(
            PRINT_LINES_BURST, self._tokens + (now_s - self._refilled_s) * PRINT_LINES_PER_S
        )
        self._refilled_s = now_s
        for line in body.decode("utf-8", "backslashreplace").splitlines():
            # A progress bar begins each of its states with a carriage return.
            if not line.strip():
                continue
            if self._tokens < 1:
                self._left_out += 1
                continue
            self.close()
            self._tokens -= 1
            console.say_line([(f"[{stage}:{index}] ", "dim"), (line[:PRINT_LINE_CHARS_MAX], "")])

    def close(self) -> None:
        """Report how many lines were omitted since the last one that was shown."""
        if self._left_out:
            left_out = plural(self._left_out, "printed line")
            console.note(
                f"… {left_out} left out. To see all output of a task: "
                f"grid logs {self._job[:8]} --task STAGE:INDEX"
            )
            self._left_out = 0


class Transfer:
    """Turns reports of the bytes that a transfer still lacks into a rate and the time left."""

    def __init__(self, total: int = 0, now: Clock = time.monotonic) -> None:
        self._total = total
        self._now = now
        self._samples: deque[tuple[float, int]] = deque(maxlen=RATE_SAMPLES_MAX)
        self._next_line_s = now() + LINE_INTERVAL_S

    def remaining(self, missing: int) -> str:
        """Record a report, and return a phrase such as "3.0 GiB to go at 1.0 GiB/s, about 3s"."""
        self._samples.append((now_s := self._now(), missing))
        began_s, missing_at_start = self._samples[0]
        size = f"{format_size(missing)} to go"
        if missing >= missing_at_start:
            return size
        rate = (missing_at_start - missing) / max(now_s - began_s, 1e-3)
        time_left = format_duration(max(1, round(missing / rate)))
        return f"{size} at {format_size(round(rate))}/s, about {time_left}"

    def text(self, missing: int) -> str:
        """Record a report, and return a bar and what remains. The total is the largest report."""
        self._total = max(self._total, missing)
        return f"{bar(self._total - missing, self._total)}  {self.remaining(missing)}"

    def show(self, missing: int) -> None:
        """Record a report of a download, and show it as `Progress` shows a stage."""
        line = [
            (f"Downloading {format_size(self._total)}  ", ""),
            (bar(self._total - missing, self._total), "cyan"),
            (f"  {self.remaining(missing)}", ""),
        ]
        console.live([line] if missing else [])
        if not is_terminal(sys.stderr) and self._now() >= self._next_line_s:
            self._next_line_s = self._now() + LINE_INTERVAL_S
            console.say_line(line)


def _is_complete(stage: Stage) -> bool:
    # An open stage may still get more tasks.
    return not stage.open and stage.done + stage.failed >= stage.total
