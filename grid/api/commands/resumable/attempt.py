"""Runs one attempt of a resumable program in its worker.

1. The worker restores what the earlier attempts have left (`start.py`).
2. While the program runs, a thread takes snapshots and saves its output (`saver.py`).
3. Unless the program has succeeded, a last snapshot follows its exit, and the attempt ends only
   when that has its copy. A program that has failed soon after its files were restored may run
   again without using a retry (`trial.py`).

A signal may interrupt a call that the grid has paused, and the worker then normally exits in order
to discard what its task has computed (see `grid.api.session.interruptions`). The grid's own signal
to stop would thus discard the save that it asks for. From that signal on, an interruption is
therefore only noted in the last snapshot, and the next attempt's line tells the user.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Callable
from typing import Final

from grid.api.commands import process
from grid.api.commands.resumable import environments, start
from grid.api.commands.resumable.folder import scan
from grid.api.commands.resumable.place import lasting_path
from grid.api.folders import changes, folder
from grid.api.session.current import current
from grid.api.session.session import Session
from grid.ipc import wire
from grid.platform import open_filter

BLAMELESS_STATUSES: Final = process.TIMED_OUT, process.SIGILL_STATUS, 128 + signal.SIGKILL
"""These failures come from the clock, the processor or another process. No save is to blame."""
ALL_HAVE_FAILED: Final = (
    b"grid: the program has failed with each of its snapshots. If the error above has another "
    b"cause, remove that, and a retry starts from the newest one. If it has never completed a "
    b"save, submit it again without --reuse\n"
)


def execute(
    run: Callable[..., process.Ended], command: list[str], has_items: bool
) -> process.Ended:
    """Have `run` run the program, and return its outcome with the output of all its attempts.

    The worker exits instead if the program must run again without using a retry, or is stopped
    before its start. Raises GridError or OSError if the snapshot can't be written to the folder.
    """
    session = current()
    with contextlib.ExitStack() as stack:
        root = ""
        if folder.current is not None and not session.setup.in_place:
            root = stack.enter_context(lasting_path(folder.current, session.setup, session.task[1]))
        submitted = scan(root) if root and session.setup.is_shell else None
        with start.exiting_at_stop():
            saver, number, line = start.begin(root, command if has_items else [])
        streams = [stack.enter_context(open(path, "ab", 0)) for path in saver.output_paths]
        # A shell shows the line in its terminal, because its log is printed only at its end.
        if not session.setup.is_shell:
            streams[1].write(line)

        def before_signal() -> None:
            saver.note_signal()
            open_filter.tolerate_interruptions()

        attempt = process.Attempt(number, streams, line, has_items, before_signal, [])
        has_ended = threading.Event()
        thread = threading.Thread(target=saver.run, args=[has_ended], name="grid-snapshots")
        thread.start()
        try:
            ended = run(attempt=attempt)
        finally:
            has_ended.set()
            thread.join()
        was_disturbed = open_filter.end_tolerance(excuses=bool(ended.status))
        record = saver.record
        if ended.is_unfinished or ended.status == process.TIMED_OUT:
            record.unsaved_because = _why_unsaved(session, attempt.statuses)
        if ended.status:
            was_killed = all(status < 0 for status in attempt.statuses)
            saver.take_last_snapshot(was_killed=was_killed, was_disturbed=was_disturbed)
            # A shell's status is only that of the user's last command.
            is_blameless = ended.status in BLAMELESS_STATUSES or session.setup.is_shell
            if not (ended.is_unfinished or is_blameless or saver.fail()):
                record.has_given_up = not ended.why
                if record.search is not None and record.search.is_exhausted:
                    streams[1].write(ALL_HAVE_FAILED)
        # No job may resume from what a program has computed to its end without some of its files.
        record.has_succeeded = not ended.status or ended.why == process.WENT_ON
        # This follows the last snapshot, so that a retry still has what stays behind.
        for note in environments.prepare_output(root, submitted) if submitted is not None else ():
            streams[1].write(os.fsencode(f"grid: {note}\n"))
        saver.finish()
    if record.has_fallen_back:
        # The peer queues the task of such a worker again, and counts no failure.
        session.channel.send(wire.Outdated())
        os._exit(0)
    out, err = map(changes.read, saver.output_paths)
    return ended._replace(out=out, err=err)


def _why_unsaved(session: Session, statuses: list[int]) -> str:
    """Return `Progress.unsaved_because` for a program that has been stopped."""
    machine = session.setup.name
    # A shell's programs get SIGHUP whenever its terminal closes.
    if -signal.SIGHUP in statuses and not session.setup.is_shell:
        return (
            f"At the shutdown of {machine}, SIGHUP left it no time to save. To avoid that, run "
            "that machine's peer with grid join --service"
        )
    if -signal.SIGKILL not in statuses:
        return ""
    grace_s = (session.stop_order or session.setup).grace_s
    return (
        f"It was killed {grace_s:.0f} s after SIGTERM. If it needs longer to save, submit it "
        f"with --grace, and for pauses also type on {machine}: grid set --grace 10m"
    )
