"""Selects the jobs for `grid jobs`, `cancel`, `wait`, `retry`, `result` and `forget`, and for
`--after`.

An id, a plain name or "last" names one job. A pattern, `--all` and `--state` search the user's own
jobs, and never a colleague's. A word that is the name of one of the user's jobs is not a pattern.

The form of the output depends on the command line, and not on the number of jobs that were found. A
script can therefore rely on that form even if its pattern matches only one job.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress

from cli import options
from cli.display.console import console
from cli.display.jobs import name_and_arguments
from cli.display.text import listed, one_line, short
from cli.errors import UsageError, status_of
from cli.parameters import Repeated
from cli.records import Failed, OfJob
from grid.ipc import phrases
from grid.ipc.answers.following import Note, Problem
from grid.ipc.answers.jobs import Description, JobBatch, JobRow
from grid.ipc.control_client import Client, ControlError, typed
from grid.ipc.job_numbers import number_of
from grid.ipc.phrases import plural
from grid.ipc.sweeps import rest_of_sweep
from grid.peer.home import Home
from grid.protocol.traits import Trait

UNSUCCESSFUL = "failed", "cancelled"
LIVE = "pending", "running"
ENDED = "finished", *UNSUCCESSFUL
STATES = *LIVE, *ENDED, "idle", "removed"
SYNONYMS = {"queued": "pending", "done": "finished"}
USUAL_STATES = {"jobs": STATES, "cancel": LIVE, "retry": UNSUCCESSFUL, "forget": ENDED}
"""The states that a command searches for without `--state`. Other commands take all but removed."""
AFTER = "--after"
"""This option of `grid submit` selects jobs as a command does."""
OUTCOME_COMMANDS = "wait", "result", "retry", AFTER
"""The commands that default to the last job, and for which a retry replaces its earlier attempt."""
FATAL_CODES = "peer-lost", "no-peer", "interrupted"
"""The codes of the errors that concern the whole command, and not just one of its jobs."""


@contextmanager
def select(command: str, words: Repeated, every: bool, states: Repeated) -> Iterator[Selection]:
    """Connect to the peer, and yield the jobs that a command line selects.

    Raises ControlError if a word stands for no job, so that a typing error changes nothing.
    """
    wanted_states = [SYNONYMS.get(word, word) for text in states or () for word in text.split(",")]
    for state in wanted_states:
        if state not in STATES:
            raise UsageError(f"{state!r} is not a job's state", f"use one of: {', '.join(STATES)}")
    every = every or bool(wanted_states)
    is_default = not (words or every)
    if is_default:
        if command not in OUTCOME_COMMANDS:
            raise UsageError("missing argument 'JOB...'", f"see: grid {command} --help")
        words = ["last"]
    selection = Selection(command, *options.open_client())
    with selection.client:
        selection.find(words or [], every, wanted_states)
        if command in ("wait", "result") and not wanted_states:
            if is_default:
                selection.find_sweep_of_last()
            for warning in selection.sweep_warnings(selection.jobs):
                console.warn(warning)
        yield selection


class Selection:
    """The jobs of one command, and its connection to the peer."""

    def __init__(self, command: str, home: Home, client: Client) -> None:
        self._command = command
        self.home, self.client = home, client
        self.jobs: list[str] = []
        """The ids of the named jobs in the order given, and then of the others, oldest first."""
        self.rows: dict[str, JobRow] = {}
        """All of the grid's jobs by id, oldest first. They are not fetched for one plain word."""
        self.names: dict[str, list[str]] = {}
        """Maps each plain name, which has selected only its newest job, to the rest of its
        sweep.
        """
        self.is_many = False
        """True unless the command line names exactly one job."""
        self.status = 0
        """The first exit status other than 0 that a job has had."""
        self._own: dict[str, list[str]] = defaultdict(list)
        """The ids of the user's jobs for each name."""
        self._by_short_id: dict[str, list[str]] = defaultdict(list)
        # The peer's note that `rows` may be incomplete, because some machines did not answer.
        self.warning = ""

    def find(self, words: list[str], every: bool, states: Collection[str]) -> None:
        """Fill in `jobs`. `every` is true with `--all` or `--state`.

        Each word is handled in one of two ways:

        - An id, "last" or a plain name stands for one job, which `resolve` finds.
        - A pattern, or a name if `every` is true, stands for all of the user's jobs with the
          matching names. `_search` filters those by state, after all words have been read.

        For example, `grid cancel 2fe0c454 'fit-*'` selects the job with that id, and then the
        user's pending and running jobs whose names begin with "fit-".
        """
        self.is_many = every or len(words) > 1
        if self.is_many or _has_wildcard(words[0]) or self._command == "jobs":
            self._list()
        # Without a word, all of the user's names are searched.
        searched_names = set() if words else set(self._own)
        # A name or a pattern may miss jobs if the list is incomplete. A command line that has only
        # ids from the list misses nothing, and needs no warning.
        if self.warning and (every or any(short(word) not in self._by_short_id for word in words)):
            console.warn(self.warning)
        for word in words:
            if matches := self._names_for(word, every):
                searched_names.update(matches)
                continue
            try:
                job = self.resolve(word, every)
                if (
                    not states
                    or _state_of(self.client.ask(Description, "show", job=job), states) in states
                ):
                    self.jobs.append(job)
            except ControlError as error:
                # A workflow tool cancels all of its jobs at once, so go on after an unknown one.
                if self._command != "cancel":
                    raise
                self._count_error(error)
                console.fail(error)
        if searched_names or every:
            self.is_many = True
            found, left_out = self._search(searched_names, states)
            self.jobs += found
            if not self.jobs:
                console.say("none of your jobs is selected. To list them: grid jobs")
            if left_out:
                console.note(left_out)
        self.jobs = list(dict.fromkeys(self.jobs))

    def matching(self, word: str) -> tuple[list[str], str] | None:
        """Return what `_search` finds for a pattern, or None if `word` is for `resolve`."""
        if _has_wildcard(word) and not self.rows:
            self._list()
        names = self._names_for(word, every=False)
        return self._search(set(names), ()) if names else None

    def own_jobs(self, name: str) -> list[JobRow]:
        """Return the user's jobs with this name, oldest first."""
        if not self.rows:
            self._list()
        return [self.rows[job] for job in self._own.get(name, ())]

    def _list(self) -> None:
        """Fetch all of the grid's jobs, and index them by id, short id and name."""
        stream = self.client.stream("all_jobs")
        rows = []
        for event, data, _ in stream:
            if event == "note":
                self.warning = typed(Note, data).text
            else:
                rows += typed(JobBatch, data).jobs
        for row in sorted(rows, key=lambda row: row.submitted_s):
            self.rows[row.id] = row
            self._by_short_id[short(row.id)].append(row.id)
            # The stream's result identifies this machine's owner.
            if row.owner == stream.result:
                self._own[row.name].append(row.id)

    def _names_for(self, word: str, every: bool) -> list[str]:
        """Return the job names that `word` matches, or [] if it is to be looked up as one job."""
        if word in self._own:
            return [word] if every else []
        if not _has_wildcard(word):
            return []
        import fnmatch

        return fnmatch.filter(self._own, word)

    def resolve(self, word: str, every: bool = False) -> str:
        """Return the id of the one job that an id, a name or "last" means. Raises ControlError."""
        # Use the fetched list if there is one. A command line may have thousands of words, and the
        # peer would search all jobs for each of them.
        if word in self._own and word != "last":
            namesakes = [self.rows[job] for job in self._own[word]]
            self.names[word] = rest_of_sweep(namesakes[-1], namesakes)
            return namesakes[-1].id
        if len(matching_ids := self._by_short_id[word]) == 1:
            return matching_ids[0]
        if word == "last":
            # In a command that changes a job, "last" must not fall back on the grid's newest job.
            own_jobs_only = self._command in ("cancel", "retry", "forget", AFTER)
            return options.resolve_job(self.home, self.client, word, own=own_jobs_only)
        answer = options.look_up(self.client, word)
        # A word that is neither the job's number nor a prefix of its id was taken as a name.
        if not answer.id.startswith(word.lower()) and word != str(number_of(answer.id)):
            # With `every`, `_names_for` has already taken the user's own names.
            if every or (self._command == AFTER and not answer.is_own):
                hint = f"name a colleague's job by its id, such as {short(answer.id)}"
                raise ControlError("unknown-job", f"you have no job {word!r}", hint)
            self.names[word] = answer.passed_over
        return answer.id

    def _search(self, names: set[str], states: Collection[str]) -> tuple[list[str], str]:
        """Return the user's jobs with these names and states, and a note on the others or ""."""
        state_by_job = {
            job: _state_of(self.rows[job], states) for name in names for job in self._own[name]
        }
        # "retried" is not a real state and is never wanted, so such a job counts as left out.
        if self._command in OUTCOME_COMMANDS:
            state_by_job |= {job: "retried" for name in names for job in self._retried(name)}
        wanted_states = states or USUAL_STATES.get(self._command, LIVE + ENDED)
        skipped = Counter(state for state in state_by_job.values() if state not in wanted_states)
        retried = listed([short(job) for job, state in state_by_job.items() if state == "retried"])
        counts = ", ".join(f"{count} {state}" for state, count in sorted(skipped.items()))
        counts = counts.replace("retried", f"retried, namely {retried}")
        found = [job for job in self.rows if state_by_job.get(job) in wanted_states]
        return found, counts and f"left out: {counts}"

    def _retried(self, name: str) -> Iterator[str]:
        """Yield the user's unsuccessful jobs of this name that a later one has repeated.

        A retry names the job that it repeats in `reuses`. Reading that takes a request, so it is
        read only for the jobs that are newer than an unsuccessful one.
        """
        unsuccessful: set[str] = set()
        for job in self._own[name]:
            if unsuccessful:
                with suppress(ControlError):
                    earlier = self.client.ask(Description, "show", job=job).reuses
                    if earlier and earlier in unsuccessful:
                        yield earlier
            if self.rows[job].state in UNSUCCESSFUL:
                unsuccessful.add(job)

    def find_sweep_of_last(self) -> None:
        """Fill in `names` for a command line without a job, which has selected the last one.

        After a loop of submissions, `grid wait` is easily taken to wait for all, as in a shell.
        But a user who tries arguments one after another means only the last job. Its namesakes
        have then all ended before it was submitted.
        """
        try:
            rows = {row.id: row for row in options.job_rows(self.client.call("jobs"))}
        except ControlError:
            return
        if (last := rows.get(self.jobs[0])) is None:
            return
        rest = rest_of_sweep(last, rows.values())
        if any(ends_after(rows[job], last.submitted_s) for job in rest):
            self.names[last.name] = rest

    def sweep_warnings(self, chosen: Collection[str]) -> Iterator[str]:
        """Yield a warning for each plain name whose sweep has jobs that are not `chosen`."""
        for name, rest in self.names.items():
            if (count := len(set(rest).difference(chosen))) and not self._is_shell(rest[0]):
                yield sweep_warning(name, count, f"type: {self._for_all(name)}")

    def _for_all(self, name: str) -> str:
        """Return the command for all of the user's jobs with a name, which is then no pattern."""
        return phrases.command("grid", self._command, "--all", operands=[name])

    def _is_shell(self, job: str) -> bool:
        """Return True for a shell. Shells share a name, but have nothing to do with each other."""
        with suppress(ControlError):
            return Trait.SHELLS in self.client.ask(Description, "show", job=job).needs
        return False

    def mention_namesakes(
        self, rows: Collection[JobRow], states: Collection[str], what: str
    ) -> None:
        """Tell the user about the jobs that a plain name has passed over.

        `grid cancel fit.py` selects only the newest job of that name. This method counts the same
        owner's other jobs that have the name and are in `states`, and suggests `--all`. `what`
        begins the message, as in "still queued or running".
        """
        chosen = set(self.jobs)
        others = Counter(
            (row.owner, row.name) for row in rows if row.state in states and row.id not in chosen
        )
        for row in rows:
            count = others[row.owner, row.name]
            if count and row.id in chosen and row.name in self.names:
                console.alert(
                    f"{what}: {plural(count, 'other job')} named {row.name}. For all of yours, "
                    f"type: {self._for_all(row.name)}"
                )

    def label(self, job: str) -> str:
        """Return the words that tell a job from the others, such as `job 2fe0c454 (fit.py 0.1)`."""
        if row := self.rows.get(job):
            command_line = one_line(" ".join(name_and_arguments(row)))
            return f"job {short(job)} ({command_line})"
        return f"job {short(job)}"

    def each(
        self,
        action: Callable[[str], int | None],
        on_error: Callable[[str, ControlError], None] | None = None,
    ) -> None:
        """Call `action` with each job's id, and keep the exit status that it returns in `status`.

        Among many jobs, the error of one is passed to `on_error` or printed, and the rest go on.
        """
        unsuccessful = []
        for job in self.jobs:
            try:
                if status := action(job):
                    unsuccessful.append(job)
                self.status = self.status or status or 0
            except ControlError as error:
                self._count_error(error)
                (on_error or self._print_error)(job, error)
                unsuccessful.append(job)
                # This ends the requests that the action left open, of which the peer allows few.
                self.client.reopen()
        if unsuccessful and self.is_many and self._command in OUTCOME_COMMANDS and not console.json:
            console.alert(
                f"{len(unsuccessful):,} of {plural(len(self.jobs), 'job')} did not succeed: "
                f"{listed([*map(self.label, unsuccessful)])}. "
                f"See: grid logs {short(unsuccessful[0])}"
            )

    def _count_error(self, error: ControlError) -> None:
        """Record an error's exit status, or raise the error if it ends the command."""
        if not self.is_many or error.code in FATAL_CODES:
            raise error
        status = status_of(error, self._command)
        # A script must learn that jobs are still running, even if another one has failed.
        if not self.status or error.code == "wait-timeout":
            self.status = status

    def _print_error(self, job: str, error: ControlError) -> None:
        problem = Problem(error.code, error.message, error.hint)
        if console.json:
            console.record(OfJob(job), Failed(problem))
            return
        if short(job) not in problem.message:
            problem.message = f"{self.label(job)}: {problem.message}"
        console.fail(problem)


def _state_of(job: Description | JobRow, wanted: Collection[str]) -> str:
    """Return a job's state for `--state`. An idle shell is one kind of cancelled job."""
    return "idle" if job.is_idle and "idle" in wanted else job.state


def sweep_warning(name: str, count: int, advice: str) -> str:
    """Return the warning for a name that has passed over `count` jobs of its sweep."""
    return (
        f"only the newest job named {name} is selected, and not the "
        f"{plural(count, 'other job')} of its sweep. For all of yours, {advice}"
    )


def ends_after(row: JobRow, moment_s: float) -> bool:
    """Return whether a job is unfinished, or has ended after this Unix time."""
    return row.state in LIVE or (row.ended_s or 0.0) > moment_s


def _has_wildcard(word: str) -> bool:
    return any(char in word for char in "*?[")
