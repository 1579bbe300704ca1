"""Takes a scenario's steps through a driver, and judges each transfer by the files around it.

The referee knows nothing of the product's records, or of where it puts copies. It remembers which
versions each side has replaced by an edit of its own, and which version of each file the two sides
last shared. That version is `UNCLEAR` after a conflict, or if a lost machine took it along. The
rules that name it then demand nothing, but the rule against losses holds all the same.
"""

from __future__ import annotations

import copy
import re
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol

from tests.e2e.transfers.oracle import draws, program
from tests.e2e.transfers.oracle.draws import FOLDERS, HOME, NAMES, SHELL, TABLE, Scenario

Files = dict[str, str]
Change = tuple[str, str, str, float | None]
"""The arguments of `program.change`, after the folder."""
UNCLEAR = "?"
TEMPORARY = ".grid-"
MANY_ROWS = re.compile(r"(\w+,\d+,)\d+\\n(?:\1\d+\\n){3,}")


class Driver(Protocol):
    """Runs the product. Each method returns once its step is complete."""

    home: Path

    def submit(self, job: str, names: list[str]) -> None: ...
    def files(self, job: str) -> Files: ...
    def change(self, job: str, change: Change) -> None: ...
    def send(self, job: str, name: str) -> None: ...
    def attach(self, job: str) -> None: ...
    def follow(self, job: str, names: list[str]) -> None: ...
    def detach(self, job: str) -> None: ...
    def peek(self, job: str) -> None: ...
    def exit(self, job: str, status: int) -> None: ...
    def cancel(self, job: str) -> None: ...
    def snapshot(self, job: str) -> None: ...
    def lose(self, job: str) -> None: ...
    def retry(self, job: str) -> None: ...

    def cut(self, cut: draws.Cut, job: str, transfer: str, *arguments: object) -> None:
        """Call the method `transfer` with the job and these arguments, and interrupt it."""

    def download(self, job: str) -> bool:
        """Download the job's files into `home`, and return False if the command says it failed."""


class Violation(Exception):
    """The product broke a rule. The arguments are the rule's name and the details."""


class Outcome(NamedTuple):
    seed: int
    broken_rule: str
    """This is empty if all rules held."""
    trace: list[str]
    files: dict[str, Files] | None = None
    """The files of each side at the end."""

    def __str__(self) -> str:
        lines = (MANY_ROWS.sub(r"\1…", line) for line in self.trace)
        return "\n  ".join([f"seed {self.seed}: {self.broken_rule or 'right'}", *lines])


@dataclass
class _Side:
    files: Files = field(default_factory=dict)
    replaced: set[tuple[str, str]] = field(default_factory=set)
    """The names and texts that this side has had, and has replaced or removed by its own edits."""
    edited: set[str] = field(default_factory=set)
    """The names whose present text this side has made itself, and has not received."""
    shared: Files = field(default_factory=dict)
    """For a job, the version of each file that it last shared with the user's folder."""
    sent: Files = field(default_factory=dict)
    """For a job, the version of each file that it was last sent."""


def check(scenario: Scenario, driver: Driver) -> Outcome:
    """Run a scenario up to the first violation, if there is one."""
    referee = Referee(driver)
    try:
        for name in scenario.first_names:
            referee.take(draws.Edit(HOME, "overwrite", name))
        for step in scenario.steps:
            referee.take(step)
    except Violation as violation:
        rule, details = violation.args
        return Outcome(scenario.seed, rule, [*referee.trace, details])
    return Outcome(scenario.seed, "", referee.trace, referee.files())


def _require(holds: bool, rule: str, details: str) -> None:
    if not holds:
        raise Violation(rule, details)


def _has_copy(files: Files, text: str) -> bool:
    """Return True if one file has all lines of `text`. A merge may have put others between them."""
    lines = Counter(text.splitlines())
    return any(lines <= Counter(other.splitlines()) for other in files.values())


class Referee:
    def __init__(self, driver: Driver) -> None:
        self.trace: list[str] = []
        self._driver = driver
        self._home = _Side()
        self._sides = {HOME: self._home}
        self._versions: dict[str, list[str]] = {}
        """All texts that any side has written under each name, for reverts."""
        self._undone: Files = {}
        """The text that each file had at home before its last edit there."""
        self._lines_written = 0
        self._past: list[_Side] = []
        """The shell after each step, to one of which a lost machine takes it back."""
        self._is_lost = self._is_cancelled = self._is_attached = False
        self._succeeded: set[str] = set()
        self._rows: dict[str, list[str]] = {}
        """The rows that each job has appended."""
        self._downloaded: set[str] = set()
        self._outputs: set[tuple[str, str]] = set()
        """The names and texts that downloads have left in the places of their files."""
        self._arrived: set[tuple[str, str, str]] = set()
        """The job, name and text of each output that has been at home, in place or as a copy."""
        self._early_copies: set[tuple[str, str, str]] = set()
        """The job, name and text of each file that `--now` has written. Others are the user's."""
        self._cut: draws.Cut | None = None
        """The interruption of the next step."""
        self._unsettled: dict[str, set[str]] = {}
        """For each job whose last transfer was cut, the names that it may have changed."""
        self._doubtful: set[tuple[str, str]] = set()
        """The jobs and names of those files that were then edited, so their fate may be unknown."""
        self._backups: set[tuple[str, str]] = set()
        """The names and texts of the shell's backups that a cut upload had no time to drop."""
        self._settled_backups: set[tuple[str, str]] = set()
        """Those of them whose upload a download has settled. It can't reach the ended shell, so a
        retry has them until the next attach. They must never come home.
        """
        self._twins: set[tuple[str, str]] = set()
        """The backups that can't be told from such a one, and so may stay or go."""

    def files(self) -> dict[str, Files]:
        return {who: side.files for who, side in self._sides.items()}

    def take(self, step: draws.Step) -> None:
        """Take one step. Raises Violation."""
        job, driver = step.side, self._driver
        cut, self._cut = self._cut, step if isinstance(step, draws.Cut) else None
        if not isinstance(step, draws.Edit | draws.AppendRow):
            self.trace.append(repr(step))
        at_home = self._home.files
        leaving = draws.Attach | draws.Detach | draws.Exit | draws.Fail | draws.Cancel | draws.Lose
        if self._is_attached and job == SHELL and isinstance(step, leaving):
            driver.detach(job)
            self._is_attached = False
        match step:
            case draws.Attach() if cut:
                self._cut_upload(cut, [*at_home, *self._sides[job].shared], "attach")
            case draws.Send() if cut:
                if step.name in at_home:
                    self._cut_upload(cut, [step.name], "send", step.name)
            case draws.Peek() if cut:
                self._cut_download(cut, job, "peek")
            case draws.Download() if cut:
                self._cut_download(cut, job, "download")
            case draws.Attach():
                driver.attach(job)
                self._is_attached = True
                self._settled_backups.clear()
                self._check_followed({*at_home, *self._sides[job].files, *self._sides[job].shared})
            case draws.Edit():
                self._edit(step)
            case draws.AppendRow():
                self._change(job, ("append", TABLE, step.row, None))
                self._rows.setdefault(job, []).extend(step.row.splitlines(keepends=True))
            case draws.Submit():
                self._submit(job)
            case draws.Send():
                self._send(job, step.name)
            case draws.Peek():
                self._peek(job)
            case draws.Download():
                self._download(job)
            case draws.Exit():
                driver.exit(job, 0)
                self._succeeded.add(job)
            case draws.Fail():
                driver.exit(job, 1)
            case draws.Cancel():
                driver.cancel(job)
                self._is_cancelled = True
            case draws.Snapshot():
                driver.snapshot(job)
            case draws.Lose():
                driver.lose(job)
                self._is_lost = True
            case draws.Retry():
                self._retry(job)
        changed = sorted({name for name, _ in at_home.items() ^ self._home.files.items()})
        has_followed = self._is_attached and changed
        if has_followed and cut:
            self._cut_upload(cut, changed, "follow", changed)
        elif has_followed:
            driver.follow(SHELL, changed)
            self._check_followed({*changed})
        if (job == SHELL or has_followed) and not self._is_lost:
            self._past.append(copy.deepcopy(self._sides[SHELL]))

    # ---- edits ----

    def _edit(self, edit: draws.Edit) -> None:
        """Make the drawn edit, or write a new text if the files don't allow that edit."""
        files, name = self._sides[edit.side].files, edit.name
        text = files.get(name)
        self._lines_written += 1
        line = f"{edit.side[0]}{self._lines_written:03}\n"
        former = [each for each in self._versions.get(name, []) if each != text]
        folder = name.partition("/")[0]
        other_folder = FOLDERS[folder == FOLDERS[0]]
        is_free = not any(each.startswith(f"{other_folder}/") for each in files)
        if edit.kind == "undo" and name in self._undone:
            action, value = "write", self._undone[name]
        elif edit.kind == "revert" and former:
            action, value = "write", former[edit.choice % len(former)]
        elif text is None:
            action, value = "write", line
        elif edit.kind == "append":
            action, value = "append", line
        elif edit.kind == "same size":
            action, value = "write", line + text[len(line) :]
        elif edit.kind == "remove":
            action, value = "remove", ""
        elif edit.kind == "rename folder" and folder in FOLDERS and is_free:
            action, name, value = "rename", folder, other_folder
        elif edit.kind.startswith("rename"):
            others = [each for each in NAMES if each != name]
            action, value = "rename", others[edit.choice % len(others)]
        else:
            action, value = "write", line + "+" * (edit.choice % 3) + line
        self._change(edit.side, (action, name, value, edit.shift_s))

    def _change(self, who: str, change: Change) -> None:
        self.trace.append(f"{who}: {change}")
        side = self._sides[who]
        before = side.files
        if who == HOME:
            program.change(self._driver.home, *change)
        else:
            self._driver.change(who, change)
        side.files = self._read(who)
        for name, text in before.items():
            if side.files.get(name) != text:
                side.replaced.add((name, text))
                if who == HOME:
                    self._undone[name] = text
        for name, text in side.files.items():
            if before.get(name) != text:
                side.edited.add(name)
                self._versions.setdefault(name, []).append(text)
        # Rows that the user adds to a table can be told from the job's.
        if change[:2] == ("append", TABLE) and TABLE in before:
            return
        for job, names in self._unsettled.items():
            for name in names if who in (HOME, job) else ():
                if before.get(name) != side.files.get(name):
                    self._sides[job].shared[name] = UNCLEAR
                    self._doubtful.add((job, name))

    def _read(self, who: str) -> Files:
        """Return a side's files, without those that a cut has left for the next transfer."""
        files = program.read_files(self._driver.home) if who == HOME else self._driver.files(who)
        backups = self._backups | self._settled_backups
        return {
            name: text
            for name, text in files.items()
            if TEMPORARY not in name and (who == HOME or (name, text) not in backups)
        }

    def _receive(self, who: str) -> tuple[Files, set[str]]:
        """Read a side after a transfer. Return its former files, and the names it had edited."""
        side = self._sides[who]
        before, edited = side.files, side.edited
        side.files = self._read(who)
        before = {
            name: text
            for name, text in before.items()
            if side.files.get(name) == text or (name, text) not in self._twins
        }
        side.edited = {name for name in edited if side.files.get(name) == before.get(name)}
        self.trace.append(f"    {who} has {side.files}")
        return before, edited

    # ---- the life of a job ----

    def _submit(self, job: str) -> None:
        self._driver.submit(job, [name for name in self._home.files if name in (*NAMES, TABLE)])
        files = self._read(job)
        self._sides[job] = _Side(files, shared=dict(files), sent=dict(files))

    def _retry(self, job: str) -> None:
        """Reopen the shell. If its machine was lost, find out how far it has gone back."""
        self._driver.retry(job)
        self._is_cancelled = False
        files, latest = self._read(job), self._sides[job]
        self.trace.append(f"    {job} has {files}")
        if not self._is_lost:
            _require(files == latest.files, "a retry lost files", f"it had {latest.files}")
            return
        self._is_lost = False
        candidates = [each for each in self._past if each.files == files]
        _require(bool(candidates), "a retry has files that the shell never had together", "")
        shell = self._sides[job] = copy.deepcopy(candidates[-1])
        for other in *candidates, latest:
            for name in {*shell.shared, *other.shared}:
                if shell.shared.get(name) != other.shared.get(name):
                    shell.shared[name] = UNCLEAR

    # ---- transfers ----

    def _check_losses(self, job: str, source: str, before: Files, edited: set[str]) -> None:
        """Check the main property: a text may vanish only for a successor from the other side.

        That side must have had the text, and replaced it itself. This is no excuse if the
        receiver has since gone back to the text, because that is an edit of its own.
        """
        receiver = self._sides[job if source == HOME else HOME]
        senders, holders = [self._sides[source]], [receiver]
        if source == HOME:
            # The user's file may come from another job, whose download has kept the former one.
            senders = [side for side in self._sides.values() if side is not receiver]
            holders.append(self._home)
        for name, text in before.items():
            # A torn row is mended, and `_check_rows` looks after the whole ones.
            if name == TABLE and self._unsettled:
                continue
            is_reverted = name in edited and self._sides[job].shared.get(name) not in (
                text,
                UNCLEAR,
            )
            is_replaced = any((name, text) in sender.replaced for sender in senders)
            is_removed = source == HOME and name not in self._home.files
            is_succeeded = is_replaced and (name in receiver.files or is_removed)
            is_kept = any(_has_copy(holder.files, text) for holder in holders)
            where = "in the shell" if source == HOME else "at home"
            _require(
                is_kept or (is_succeeded and not is_reverted),
                f"content was lost {where}",
                f"{name} had {text!r}",
            )

    def _cut_upload(self, cut: draws.Cut, names: list[str], *call: object) -> None:
        self._driver.cut(cut, SHELL, *call)
        self._is_attached = False
        shell = self._sides[SHELL]
        for name, text in self._read(SHELL).items():
            original = name.rpartition(".~")[0]
            base = shell.shared.get(original)
            if text == base and name not in shell.files:
                self._backups.add((name, text))
            elif text == base or (base == UNCLEAR and (original, text) in self._home.replaced):
                self._twins.add((name, text))
        before, edited = self._receive(SHELL)
        self._check_losses(SHELL, HOME, before, edited)
        self._unsettled.setdefault(SHELL, set()).update(names)
        for name in names:
            text = self._home.files.get(name)
            if text is not None and shell.files.get(name) == text != before.get(name):
                shell.shared[name] = shell.sent[name] = text
            elif text != shell.shared.get(name) and shell.files.get(name) != shell.shared.get(name):
                shell.shared[name] = UNCLEAR
                if name not in shell.files:
                    shell.sent.pop(name, None)

    def _settle_upload(self) -> None:
        """Note that an upload has ended. It may have finished a download that was cut."""
        self._backups.clear()
        if self._unsettled:
            self._receive(HOME)
        self._unsettled.pop(SHELL, None)

    def _cut_download(self, cut: draws.Cut, job: str, transfer: str) -> None:
        self._driver.cut(cut, job, transfer)
        side = self._sides[job]
        before, edited = self._receive(HOME)
        self._check_losses(job, job, before, edited)
        self._unsettled.setdefault(job, set()).update(before, side.files)
        for name in sorted({*before, *side.files}):
            now, theirs = self._home.files.get(name), side.files.get(name)
            if now != before.get(name):
                side.shared[name] = now if now is not None and now == theirs else UNCLEAR
                self._outputs.add((name, now))
                if now and theirs and now.endswith(theirs.removeprefix(side.sent.get(name, ""))):
                    self._arrived.add((job, name, theirs))
                if transfer == "peek":
                    self._early_copies.add((job, name, now))
            elif theirs != side.shared.get(name) and now != side.shared.get(name):
                side.shared[name] = UNCLEAR

    def _send(self, job: str, name: str) -> None:
        shell, text = self._sides[job], self._home.files.get(name)
        if text is None:
            return
        self._driver.send(job, name)
        self._settle_upload()
        before, edited = self._receive(job)
        _require(shell.files.get(name) == text, "--file did not deliver", name)
        self._check_losses(job, HOME, before, edited)
        if before.get(name) in (text, None, shell.shared.get(name)):
            _require(shell.files == before | {name: text}, "--file made a needless copy", name)
        shell.shared[name] = shell.sent[name] = text
        shell.edited.discard(name)

    def _check_followed(self, names: set[str]) -> None:
        """Check the shell after the changes of these names at home have been sent."""
        self._settle_upload()
        shell, home = self._sides[SHELL], self._home.files
        before, edited = self._receive(SHELL)
        self._check_losses(SHELL, HOME, before, edited)
        is_emptied = not any(
            shell.shared.get(name) == shell.sent[name] for name in shell.sent.keys() & home.keys()
        )
        may_copy = False
        for name in sorted({*names, *before}):
            mine, theirs, now = home.get(name), before.get(name), shell.files.get(name)
            base = shell.shared.get(name)
            details = f"{name}: shared {base!r}, home {mine!r}, shell {theirs!r}, and now {now!r}"
            # A new backup may take the name of a downloaded one that the shell has since lost.
            if theirs is None and ".~" in name and mine == base:
                continue
            if name.startswith("grid-") or mine == base:
                _require(now == theirs, "the shell changed without an edit at home", details)
                continue
            if name not in names and now == theirs:
                continue
            is_plain = base != UNCLEAR and theirs in (base, None)
            if mine is not None:
                # A file that the shell has made itself may stay.
                may_stay = base == UNCLEAR or (base is None and theirs is not None)
                _require(
                    now == mine or (may_stay and now == theirs),
                    "an edit at home did not follow",
                    details,
                )
                may_copy |= not is_plain and theirs != mine
                if now == mine and (now != theirs or not may_stay):
                    shell.shared[name] = shell.sent[name] = mine
                    shell.edited.discard(name)
                else:
                    shell.shared[name] = UNCLEAR
                continue
            if base != UNCLEAR and theirs != base:
                _require(now == theirs, "a removal at home took an edit in the shell", details)
            elif is_plain and base == shell.sent.get(name) and not is_emptied:
                is_preview = (SHELL, name, base) in self._early_copies
                _require(now is None or is_preview, "a removal at home did not follow", details)
            shell.shared[name] = UNCLEAR
            if now is None:
                shell.sent.pop(name, None)
        if all(name.startswith("grid-") for name in home):
            _require(shell.files == before, "an emptied folder was followed", "")
        added = sorted(shell.files.keys() - before.keys() - home.keys())
        _require(may_copy or not added, "a live edit made a needless copy", f"{added}")

    def _peek(self, job: str) -> None:
        self._driver.peek(job)
        before, edited = self._receive(HOME)
        side = self._sides[job]
        for name, text in before.items():
            is_torn = name == TABLE and self._unsettled
            if (job, name, text) not in self._early_copies and not is_torn:
                is_same = self._home.files.get(name) == text
                _require(is_same, "--now changed a file of the user's", name)
        self._check_losses(job, job, before, edited)
        for name, text in side.files.items():
            if self._home.files.get(name) == text != before.get(name):
                self._early_copies.add((job, name, text))
                side.shared[name] = text
            elif self._home.files.get(name) == text != side.shared.get(name):
                side.shared[name] = UNCLEAR

    def _download(self, job: str) -> None:
        is_complete = self._driver.download(job)
        self._settled_backups |= self._backups
        before, edited = self._receive(HOME)
        side, after = self._sides[job], self._home.files
        self._check_losses(job, job, before, edited)
        litter = [*self._driver.home.rglob(f"{TEMPORARY}*")]
        _require(not litter, "a temporary file has stayed", f"{litter}")
        if job == SHELL and (self._is_lost or self._is_cancelled):
            self._check_unfinished(before)
            return
        if not is_complete:
            # Only rows that can't be merged are a reason to fail.
            has_met_rows = any(
                (name, before.get(name)) in self._outputs
                and text != before[name]
                and text.startswith(side.sent.get(name, ""))
                for name, text in side.files.items()
            )
            is_in_doubt = any((job, name) in self._doubtful for name in side.files)
            _require(
                has_met_rows or is_in_doubt, "a download failed", "no two jobs have appended rows"
            )
        are_plain = [
            self._check_file(job, name, before.get(name), name in edited, is_complete)
            for name in sorted({*before, *side.files, *side.shared})
        ]
        if all(are_plain):
            added = set(after) - set(before) - set(side.files)
            _require(not added, "a download made a needless copy", f"{sorted(added)}")
        self._outputs |= {
            (name, after[name])
            for name in side.files.keys() & after.keys()
            if after[name] == side.files[name] or after[name] != before.get(name)
        }
        self._unsettled.pop(job, None)
        if is_complete:
            self._downloaded.add(job)
        self._check_rows()

    def _check_rows(self) -> None:
        """Check that the table has the rows of all downloaded jobs, and no row too often."""
        due = Counter(row for job in (HOME, *self._downloaded) for row in self._rows.get(job, []))
        written = Counter(row for rows in self._rows.values() for row in rows)
        present = Counter(self._home.files.get(TABLE, "").splitlines(keepends=True))
        for row, count in due.items():
            most, found = written[row], present[row]
            _require(count <= found <= most, "a row is missing or doubled", f"{found} of {row!r}")

    def _check_unfinished(self, before: Files) -> None:
        """Check the download of a stopped shell, whose files may be torn, and so go aside."""
        shell, after = self._sides[SHELL], self._home.files
        for name, text in before.items():
            if name in NAMES:
                _require(after.get(name) == text, "a stopped shell changed a file at home", name)
        for name in sorted(shell.edited & shell.files.keys()) if self._is_cancelled else ():
            text = shell.files[name]
            has_arrived = _has_copy(after, text) or (name, text) in self._home.replaced
            _require(has_arrived, "content of the job did not arrive", f"{name} had {text!r}")

    def _check_file(
        self, job: str, name: str, mine: str | None, is_edited: bool, is_complete: bool
    ) -> bool:
        """Check what a download did to one file, which had the text `mine` at home.

        Return True if the download had no reason to make a copy of it.
        """
        side, after = self._sides[job], self._home.files
        theirs, base, now = side.files.get(name), side.shared.get(name), after.get(name)
        details = f"{name}: shared {base!r}, home {mine!r}, {job} {theirs!r}, and now {now!r}"
        if (name, theirs) in self._twins and now == mine:
            return True
        if theirs is None:
            if mine is None:
                side.shared[name] = UNCLEAR
                return True
            may_leave = job in self._succeeded and is_complete and name in side.shared
            if may_leave and mine == base == side.sent.get(name):
                _require(now is None, "a file that the job removed has stayed", details)
            elif not may_leave or base not in (mine, UNCLEAR):
                _require(now == mine, "a download removed or changed a file of the user's", details)
            if now is None:
                side.shared[name] = UNCLEAR
            return now == mine
        if job == SHELL and is_edited and base != mine and mine is not None:
            is_successor = base == UNCLEAR and (name, mine) in side.replaced
            _require(now == mine or is_successor, "a shell displaced an edit at home", details)
        # Rows that a job has appended may be added to another version of the file.
        is_output = (name, mine) in self._outputs
        may_merge = (job != SHELL or is_output) and theirs.startswith(side.sent.get(name, ""))
        written = theirs.removeprefix(side.sent.get(name, "")) if may_merge else theirs
        if name in side.edited and theirs != base and is_complete:
            if _has_copy(after, written):
                self._arrived.add((job, name, theirs))
            is_replaced = (name, theirs) in self._home.replaced
            has_arrived = is_replaced or (job, name, theirs) in self._arrived
            _require(has_arrived, "content of the job did not arrive", details)
        if mine == theirs:
            is_merged = may_merge and theirs != base and now == mine + written
            _require(now == mine or is_merged, "a download changed an equal file", details)
        elif theirs == base and mine is not None:
            # If the change is only another job's output, the user may be asking for this one's.
            is_back = job != SHELL and (is_output or not is_edited) and now == theirs
            _require(now == mine or is_back, "a change at home alone was undone", details)
        elif mine == base and is_complete:
            _require(now == theirs, "a change in the job alone did not arrive", details)
        elif mine is None and name in side.edited and theirs != side.sent.get(name) and is_complete:
            was_sent = job == SHELL and base == UNCLEAR and (name, theirs) in self._home.replaced
            _require(now == theirs or was_sent, "a missing output was not restored", details)
        is_plain = mine in (theirs, base) or (theirs == base and now == mine)
        if now == theirs and name in side.edited:
            side.shared[name] = theirs
        elif theirs != base:
            side.shared[name] = UNCLEAR
        return is_plain
