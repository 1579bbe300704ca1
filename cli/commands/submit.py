"""Implements `grid submit`, which runs a script or a command as a job on the grid.

The command packs the script and its files (see `grid.packing`), and hands them to this machine's
peer. It then shows the job's output until the job ends, and downloads the files that the job wrote.
With `--detach`, it instead returns as soon as the job can continue without this machine.

With `--local`, or if this machine has not joined a grid, the job runs on a local grid. That is
a temporary grid on this machine, which ends with the command.

There are four kinds of job, which the fields `module` and `command` of `Job` tell apart:

    grid submit job.py              a Python script   neither is set
    grid submit -m package.train    a Python module   `module`
    grid submit --as-is pytest      a Python tool     `module`, with `module.tool`
    grid submit -- gzip a.txt       a command         `command`

The first three are *Python jobs*. A tool is a Python program in the `bin` folder of the user's
environment. A command may have *items*, as from `--each` or `--array`, and then runs once for each.

If a job needs a file that was not sent, a user at a terminal is asked about it, and the job is
submitted again (see `cli.submitting.missed`).

`cli.submitting.submit_options` declares the options, and `cli.submitting.command_jobs` has the
parts that concern only programs and shell scripts.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cli.commands.results import report_end, see_files
from cli.display.console import console, is_terminal
from cli.display.progress import Transfer
from cli.display.text import download_command, listed, short
from cli.errors import DETACHED, GRID_FAILED, Exit, Failure, UsageError, status_of_outcome
from cli.follow import Detached, OnAccepted, OutputStream
from cli.history import Originals, Record, RecordError
from cli.interrupts import termination_raises
from cli.options import connect, resolve_job
from cli.parameters import options_of
from cli.records import Submitted
from cli.selection import ENDED
from cli.submitting import command_jobs, dependencies, folders, question, reruns
from cli.submitting import reuse as reusing
from cli.submitting.answers import Answers, program_of
from cli.submitting.command_jobs import BatchOutputStream
from cli.submitting.notify import notifying
from cli.submitting.submit_options import SubmitFlags, check_local
from grid.ipc.answers.following import Accepted, Copying, Note, PackageIndex, Result
from grid.ipc.answers.jobs import Description
from grid.ipc.answers.machines import Members
from grid.ipc.control_client import (
    Client,
    ConnectionLost,
    ControlError,
    NoPeer,
    Stream,
    plain,
    typed,
)
from grid.ipc.errors import PackError
from grid.ipc.phrases import WarningNote
from grid.packing.commands import gnu_parallel
from grid.packing.commands.command import Command
from grid.packing.terms import (
    DotenvError,
    Notes,
    OptionValues,
    ReadersNote,
    UnsentError,
    VariablesError,
)
from grid.peer.home import Home
from grid.protocol.traits import Trait

if TYPE_CHECKING:
    from cli.peer_process.local import LocalGrid
    from cli.submitting.missed import Missed
    from grid.packing.own_code.runnable import Runnable
    from grid.packing.submission import Submission
    from grid.packing.terms import JobOptions

WAKE_S = 0.2
"""The polling interval while waiting for stdin. A Ctrl-C may arrive just before a blocking read.
Python would not notice it until that read returns, so the wait needs a timeout.
"""
SILENT_S = 3.0
"""If stdin stays silent for this long, the user is told that the command is waiting for it."""
ON_CTRL_C = {
    False: "Ctrl-C stops watching; the job keeps running.",
    True: "Ctrl-C cancels the job.",
}
"""The explanation of Ctrl-C, keyed by whether the job runs on a local grid."""
HEADER_STDIN = re.compile(rb"^#\s*stdin\s*=", re.MULTILINE)
"""Matches the line of a script's `# /// script` header that names its input."""


def submit(flags: SubmitFlags, line: Sequence[str]) -> None:
    """Run a Python script or a command on the grid.

    Put options before the script. All later words are passed to it.

    To run a program for many files: grid submit --each '*.txt' -- gzip {}

    Ctrl-C leaves the job running, except on a local grid.
    """
    flags.check()
    options = flags.job_options()
    # A `--json` among the script's arguments is not ours.
    console.json = flags.json
    try:
        with termination_raises():
            job = _job_of(flags, options, line)
            # `paced` applies `--jobs` and `--fail-fast`.
            job = replace(job, command=command_jobs.paced(job.command, flags))
            command_jobs.check_cpus(job.command, flags)
            reusing.check_programs(job.command, job.reuse, job.kept, job.notes)
            if flags.ask_again and not flags.dry_run:
                Answers(os.getcwd()).forget()
            # The terminal belongs to the job if that takes its input or its items from there.
            may_ask = not (flags.detach or flags.reads_stdin)
            job = replace(job, may_ask=may_ask, ignores_answers=flags.ask_again and flags.dry_run)
            status = _dry_run(job) if flags.dry_run else _submit(job, flags.local, flags.notify)
    except KeyboardInterrupt:
        console.say("Interrupted before the job was accepted: nothing runs")
        status = DETACHED
    raise Exit(status)


@dataclass(frozen=True, slots=True)
class Job:
    """The job as the user described it on the command line."""

    script: Path
    arguments: list[str]
    options: OptionValues
    stdin: str | None
    detach: bool
    output: Path | None
    # The notes are messages for the user. They are collected and printed later, because the job's
    # id must come first on stderr.
    notes: Notes = field(default_factory=list)
    option_names: Sequence[str] = ()
    """The options of `grid submit`, used to warn if one was typed after the script."""
    command: Command | None = None
    """The command to run, or None if `script` is a Python script that runs as the job's script."""
    module: Runnable | None = None
    """The module that `-m` names, or the tool of `--as-is`. `script` is then its file."""
    reuse: str | None = None
    """The earlier job whose results `--reuse` takes, as the user named it."""
    kept: Sequence[str] = ()
    """The functions or programs whose old results count despite changes (`--keep-results-of`)."""
    after: list[dependencies.Wanted] = field(default_factory=list)
    """The jobs for which this one waits."""
    typed: Sequence[str] = ()
    """The words of the command line, after `grid`."""
    last_job: str = ""
    """The id of the job that "last" means in `typed`."""
    is_shell: bool = False
    """True for `grid shell`, whose stdin goes to the running job, and is not packed."""
    has_sent_stdin: bool = False
    """True if this command's stdin was sent with the job, although `--stdin` is absent."""
    originals: Originals = field(default_factory=Originals)
    """The user's files, once the job is packed."""
    named_variables: list[str] = field(default_factory=list)
    """The inherited variables that the job's code names, once the job is packed."""
    may_ask: bool = False
    """True if the user may be asked about unsent files, provided that there is a terminal."""
    ignores_answers: bool = False
    """True in a dry run that shows the job as it would be without the remembered answers."""

    def remember_files(self, home: Home, id_: str) -> None:
        """Save the versions of the user's files, with which the download compares them."""
        # A retry is not packed, and has the files of the job that it repeats.
        if self.originals.folder:
            Record(home.path).add_submission(id_, self.originals)

    def remember(self, home: Home, id_: str) -> None:
        """Save the command line, so that it can be offered again if the job fails."""
        if not self.in_place:
            reruns.remember(
                home,
                id_,
                self.typed,
                len(self.arguments),
                self.command,
                self.last_job,
                self.has_sent_stdin,
                self.named_variables,
            )

    @property
    def in_place(self) -> bool:
        """True if the job works in the user's own folder."""
        return "in-place" in self.options

    @property
    def state(self) -> str:
        """The words that say what the job does once it is accepted."""
        return "is queued" if self.after else "is running"

    @property
    def called(self) -> str:
        """The job's name as it appears in messages."""
        return str(self.options.get("name") or (self.command or self.module or self.script).name)

    def print_notes(self) -> None:
        """Print the collected notes to stderr."""
        all_notes = set(self.notes)
        for note in self.notes:
            # The queue may have made a warning of a note that the peer has given, too.
            if f"warning: {note}" not in all_notes:
                console.say(note, "yellow" if isinstance(note, WarningNote) else "dim")


def _job_of(flags: SubmitFlags, options: OptionValues, line: Sequence[str]) -> Job:
    """Return the script, module or command that the user has named. Raises as `command_of`."""
    from cli.submitting import slurm_scripts

    # `flags.script` can't serve as the first word, because a Path drops the "./" of "./program".
    word_count = len(flags.arguments or ()) + (1 if flags.script else 0)
    # `words` are the script or program with its arguments. The word before them may be "--".
    preceding_word, *words = line[-word_count - 1 :]
    job = Job(
        flags.script or Path(),
        words[1:],
        options,
        flags.stdin,
        flags.detach,
        flags.output,
        option_names=list(options_of(submit)),
        reuse=flags.reuse,
        kept=flags.keep_results_of or (),
        after=[*map(dependencies.Wanted, flags.after or ())],
        typed=line,
    )
    if flags.dependency:
        job.after.extend(dependencies.parse(flags.dependency[0]))
    if flags.module:
        return _as_module(job, words[0], bool(flags.sources))
    if flags.as_is and words and not (flags.sources or flags.resumable):
        from grid.packing.own_code import runnable

        # `--as-is` moves process pools to the grid, but only those in a Python job's own process.
        # Without items (`flags.sources`), `python -m NAME` and Python tools therefore become Python
        # jobs instead of commands.
        match runnable.without_python(words):
            case ["-m", name, *arguments]:
                return _as_module(replace(job, arguments=arguments), name, has_items=False)
            case words if tool := runnable.find_tool(words[0]):
                return replace(job, script=tool.script, module=tool, arguments=words[1:])
    # The result is a `Command`, or else a list of a Python script and its arguments.
    command_or_script = command_jobs.command_of(
        words, preceding_word == "--", flags, line, job.notes
    )
    job.notes.extend(
        gnu_parallel.warnings(
            words, command_or_script if isinstance(command_or_script, Command) else None
        )
    )
    # A script for Slurm may add to `options`, `job.notes` and `job.after`. Others pass unchanged.
    command_or_script = slurm_scripts.adapt(command_or_script, flags, options, job.notes, job.after)
    if isinstance(command_or_script, Command):
        return replace(job, command=command_or_script)
    return replace(job, script=Path(command_or_script[0]), arguments=command_or_script[1:])


def _as_module(job: Job, name: str, has_items: bool) -> Job:
    """Return the job that runs the module `name`. Raises UsageError or PackError."""
    from grid.packing.own_code import runnable

    if has_items:
        raise UsageError(
            "-m can't be combined with items, such as those of --each or --array",
            "have the module call grid.map, or give the path of a script",
        )
    has_packages = "with" in job.options or "requirements" in job.options
    module = runnable.find(name, has_packages=has_packages)
    return replace(job, script=Path(os.path.relpath(module.script)), module=module)


def _dry_run(job: Job) -> int:
    """Print the job's commands or the one that would start a Python job, and list its files."""
    if job.command:
        command_jobs.print_commands(job.command)
    elif job.module and job.module.tool:
        console.raw(os.fsencode(shlex.join([job.module.name, *job.arguments]) + "\n"))
    elif job.module or job.script.is_file():
        start = ["-m", job.module.name] if job.module else [str(job.script)]
        console.raw(os.fsencode(shlex.join(["python", *start, *job.arguments]) + "\n"))
    else:
        raise UsageError(
            f"no such script: {job.script}", "check its path, and put the options before the script"
        )
    if job.in_place:
        job.notes.append("no file would be sent, since the job works in place")
    # Packing adds the list of files to the notes.
    with staging_folder(Path(tempfile.gettempdir())) as staging, contextlib.ExitStack() as stack:
        # The peer, if one runs, knows which links would be kept.
        client = None
        with contextlib.suppress(ControlError):
            client = stack.enter_context(connect())
        pack_job(replace(job, stdin=None if job.stdin == "-" else job.stdin), staging, client)
    job.print_notes()
    return 0


def _submit(job: Job, local_peers: int | None, notify: str | None) -> int:
    """Run the job on this machine's grid or on a local grid, and return the exit status.

    `local_peers` is the N of `--local N`, or None without that option.
    """
    home = Home.open()
    if job.after and local_peers is not None:
        raise UsageError("a job that waits for another can't have --local", "leave out --local")
    if local_peers is None:
        try:
            Client.open(home.path).close()
        except NoPeer:
            # A local grid ends with this command and has no earlier jobs. A member whose peer is
            # stopped gets the error too, because the job was meant for its grid.
            if home.joined or job.detach or job.after or job.reuse is not None:
                raise
            job.notes.append("this machine isn't on a grid: the job runs on a local grid instead")
            local_peers = 1
        else:
            return _with_questions(job, partial(_on_grid, home, notify))
    from cli.peer_process.local import LocalGrid

    # A job can work in place only in a folder that the peers share for writing.
    shares = [f"{os.getcwd()}:rw"] if job.in_place else []
    with LocalGrid(local_peers, shares) as grid:
        return _with_questions(job, partial(_on_local_grid, grid, notify))


@dataclass
class _Lacking(Exception):
    """A job has failed for lack of files, about which the user can be asked.

    This leaves the attempt, so that `--notify` doesn't wait for the answer. The job's files have
    not been downloaded, because a further attempt must be sent the same inputs.
    """

    job: Job
    missed: Missed
    status: int
    can_restart: bool
    """False if a file or a pipe has got some of the job's output, and would get it twice."""
    conclude: Callable[[], int]
    """Downloads the job's files, and returns the exit status."""
    discard: Callable[[], None]
    """Removes the files that the peer has fetched for that download."""


def _with_questions(job: Job, attempt: Callable[[Job], int]) -> int:
    """Call `attempt` again after each answer about what it lacks, and return the exit status."""
    while True:
        try:
            return attempt(job)
        except (UnsentError, VariablesError, DotenvError) as error:
            from cli.submitting.missed import ask_before

            if not (job.may_ask and question.can_ask() and ask_before(error, job.originals)):
                raise
        except _Lacking as lacking:
            if not lacking.missed.ask():
                return lacking.conclude()
            # The next attempt would add the rows of a download once more.
            lacking.discard()
            if not lacking.can_restart:
                console.alert("Run the command again, since its output has been written in part.")
                return lacking.status
            reuse, kept = lacking.missed.job.id, lacking.missed.kept()
            job = replace(lacking.job, notes=[], originals=Originals(), reuse=reuse, kept=kept)


def _on_grid(home: Home, notify: str | None, job: Job) -> int:
    with (
        Client.open(home.path) as client,
        notifying(notify, job.called, home.path, is_local_grid=False) as on_accepted,
        staging_folder(home.staging) as staging,
    ):
        return _run(job, home, client, staging, on_accepted)


def _on_local_grid(grid: LocalGrid, notify: str | None, job: Job) -> int:
    with staging_folder(grid.staging) as staging:
        # The script is packed while the first peer is starting, to save time.
        submission = pack_job(job, staging)
        check_local(submission["options"])
        if job.reuse:
            submission |= {"reuse": job.reuse, "kept": list(job.kept)}
        else:
            console.busy("Starting a local grid")
            grid.ready()
        with (
            Client.open(grid.home) as client,
            notifying(notify, job.called, grid.home, is_local_grid=True) as on_accepted,
        ):
            return _follow(job, grid.home, client, submission, on_accepted, home=None)


def _run(job: Job, home: Home, client: Client, staging: Path, on_accepted: OnAccepted) -> int:
    """Submit the job to this machine's peer. `on_accepted` gets its id before the user does."""
    reused_job_id = job.reuse is not None and resolve_job(home, client, job.reuse, own=True)
    if reused_job_id and "resumable" in job.options:
        reusing.warn_of_fresh_start(client.ask(Description, "show", job=reused_job_id), job.notes)
    # A further attempt keeps its dependencies, since "last" has come to mean the failed job.
    if is_resolving := job.after and "after" not in job.options:
        after = dependencies.resolve(home, client, job.after, job.in_place, job.notes)
        job = replace(job, options=job.options | {"after": after})
    submission = pack_job(job, staging, client)
    if is_resolving:
        # The job's name is known only now, since a script's own lines may set it.
        job.notes.extend(
            dependencies.check_names(home, client, job.after, after, submission["name"])
        )
    piped = staging / "stdin"
    has_sent_stdin = job.stdin is None and piped.exists() and piped.stat().st_size > 0
    job = replace(job, last_job=job.last_job or home.last_job or "", has_sent_stdin=has_sent_stdin)
    if reused_job_id:
        submission |= {"reuse": reused_job_id, "kept": list(job.kept)}
    console.busy(f"Handing {job.called} to the grid")
    if job.detach:
        stream = client.stream("submit", submission=submission, detach=True)
        return detached(job, home, stream, on_accepted)
    return _follow(job, home.path, client, submission, on_accepted, home=home)


def _peers_index(client: Client) -> str:
    """Return the fingerprint of the peer's default package index."""
    return client.ask(PackageIndex, "index").fingerprint


def _members(client: Client | None, options: JobOptions) -> Members:
    """Return what the members show to a job, or without a client, what a local grid would."""
    if client:
        needs = {"tags": options.get("tags") or [], "gpus": options.get("gpus") or 0}
        return client.ask(Members, "capacities", **needs)
    from grid.ipc.shares import for_owner
    from grid.peer.policy.shares import parse_shares, shares_in_environment
    from grid.worker.sandbox.probe import probe

    plain_shares = for_owner(parse_shares(shares_in_environment()), b"")
    shares = [share.removesuffix(":rw") for share in plain_shares]
    return Members([], shares, shares, shows_all=not probe().bwrap)


def _stored_packs(client: Client, hashes: Path, size: int) -> bytes:
    """Ask which packs (blobs of input files) the peer already has, and return their hashes.

    The file `hashes` lists the packs to ask about, and `size` is the size of all the job's packs.
    Raises ControlError if the peer has no room for the missing ones.
    """
    return b"".join(body for *_, body in client.stream("stock", hashes=str(hashes), size=size))


def detached(job: Job, home: Home, stream: Stream, on_accepted: OnAccepted) -> int:
    """Show the progress of `--detach`, and return the exit status once the job is accepted.

    The peer accepts the job as soon as this machine can be switched off. If the peer can't ensure
    that the job would continue without this machine, it accepts the job with a warning. The job's
    id is printed to stdout, and all messages go to stderr.

    The event "submitted" means that this machine's peer has the job. From then on, the job exists
    even if the stream is interrupted. "copying" and "preparing" show other machines getting ready
    to take it over, "note" brings the warning, and "accepted" ends the wait.
    """
    job_id = warning = ""
    transfer = Transfer()
    try:
        for name, data, _body in stream:
            if name == "submitted":
                console.busy(f"Copying {job.called} to other machines")
                job_id = typed(Accepted, data).job
                on_accepted(job_id)
                home.remember_job(job_id)
                # Save the folder and the command line from which the job was submitted.
                folders.remember(home, job_id)
                job.remember_files(home, job_id)
                job.remember(home, job_id)
            elif name == "copying":
                remaining = transfer.text(typed(Copying, data).missing)
                console.busy(f"Copying {job.called} to other machines: {remaining}")
            elif name == "preparing":
                machines = typed(Note, data).text
                console.busy(f"Preparing the Python and packages of {job.called} on {machines}")
            elif name == "note":
                warning = typed(Note, data).text
            elif name == "accepted":
                accepted = typed(Accepted, data)
                home.remember_job(accepted.job)
                warnings = accepted.warnings or ()
                job.notes[:0] = [
                    WarningNote(note) if note in warnings else note for note in accepted.notes or ()
                ]
                _report_detached(job, accepted, warning)
                # A pipeline's script must not go on as if this job had been queued.
                return GRID_FAILED if accepted.failure and (job.in_place or job.after) else 0
    except ConnectionLost:
        if not job_id:
            raise
        warning = (
            "this machine's peer has stopped, so the job may wait until it is back. "
            "Type grid join -d to start the peer"
        )
        _report_detached(job, Accepted(job_id, [], [], can_close=False), warning)
        return 0
    except KeyboardInterrupt:
        if not job_id:
            raise
        id_ = short(job_id)
        console.say(
            f"Interrupted: {job.called} ({id_}) was accepted, but leave this machine on until it "
            "has ended: no other machine is ready to take over the job"
        )
        console.say(f"Follow: grid logs -f {id_}. To cancel it: grid cancel {id_}")
        return DETACHED
    raise ControlError(
        "internal",
        "this machine's peer stopped answering without accepting the job",
        "submit it again, unless grid jobs lists it",
    )


def _report_detached(job: Job, accepted: Accepted, warning: str) -> None:
    """Print a detached job's id and state, and whether this machine can be switched off."""
    id_ = accepted.job
    copies = accepted.copies
    # A job that has ended needs this machine no more.
    if accepted.state in ENDED:
        warning = ""
    if console.json:
        console.record(Submitted(id_, accepted.can_close))
        if warning:
            console.warn(warning)
        for note in job.notes:
            if isinstance(note, WarningNote):
                console.alert(note)
        return
    is_interactive = is_terminal(sys.stderr)
    # On a terminal, the message below already includes the id.
    if job.detach and not (is_interactive and is_terminal(sys.stdout)):
        console.data(id_)
    elif not is_interactive:
        console.say(f"job {id_}")
    # A retry without `--detach` goes on to show the job, so nobody is about to close the machine.
    if not (job.detach or job.is_shell):
        warning, copies = "", []
    shutdown_advice = f" {warning[:1].upper()}{warning[1:]}." if warning else ""
    # This command ends now, and so can't withdraw the advice later.
    if warning.startswith("leave this machine on"):
        shutdown_advice += " Once the job has ended, you can close this machine."
    if copies:
        shutdown_advice = (
            f" {'Copies are' if len(copies) > 1 else 'A copy is'} on {listed(copies)}: "
            "you can close this machine."
        )
    job.print_notes()
    if failure := accepted.failure:
        console.say(f"{job.called} has failed ({short(id_)}): {failure}", "red")
    elif accepted.state == "failed" and accepted.status:
        console.say(f"{job.called} ({short(id_)}) {accepted.status}", "red")
    # A shell that is about to be entered has an opening line of its own.
    elif (is_interactive or shutdown_advice) and (job.detach or warning or not job.is_shell):
        # There is no status if the peer has stopped, or has already closed the job.
        state = accepted.status or ("has ended" if accepted.state in ENDED else job.state)
        console.say_line(
            [
                (
                    f"{job.called} ({short(id_)}) {state}.",
                    "cyan" if accepted.state == "pending" else "green",
                ),
                (shutdown_advice, "yellow" if warning else ""),
            ]
        )
    if is_interactive and job.detach and not job.is_shell:
        # A short job may have ended while the command waited for its copies.
        if accepted.state not in ENDED:
            console.say(f"  follow it    grid logs -f {short(id_)}")
        say_how_to_fetch(job.called, id_, in_place=job.in_place)


def say_how_to_fetch(name: str, id_: str, *, in_place: bool) -> None:
    """Print the command that waits for a detached job, and fetches its output and files."""
    command = f"grid result {short(id_)}" if in_place else download_command(name, id_)
    console.say(f"  get results  {command}")


def _follow(
    job: Job,
    peer_folder: Path,
    client: Client,
    submission: Any,
    on_accepted: OnAccepted,
    *,
    home: Home | None,
) -> int:
    """Submit the job, show it until it ends, download its files, and return the exit status.

    `peer_folder` serves to reconnect to the peer, which replaces `output_stream.client`. `home` is
    where the job is remembered for later commands. It is None for a local grid, which they can't
    reach. Raises _Lacking.
    """
    from cli.staging import Staging

    is_local_grid = home is None
    output_option = job.output or submission["options"].get("output")
    output = Path(output_option) if output_option else None
    into = output or Path(os.curdir)

    def accepted(id_: str) -> None:
        """Announce the job. `output_stream`, which is made below, calls this from its `run`."""
        on_accepted(id_)
        if is_terminal(sys.stderr):
            console.say_line(
                [
                    (f"{job.called} {job.state} ({short(id_)}).", "green"),
                    (f" {ON_CTRL_C[is_local_grid]}", "dim"),
                ]
            )
        else:
            console.say(f"job {id_}")
        job.print_notes()
        job.remember_files(home or Home.open(), id_)
        if home is not None:
            home.remember_job(id_)
            folders.remember(home, id_)
        # Have the peer download finished output files while the job runs. `Staging` is the hidden
        # folder in which they wait, and is unrelated to the submission's `staging_folder`.
        if home is not None and not job.in_place:
            output_stream.staging = Staging(id_, into)
            output_stream.staging.begin(output_stream.client)
        # The user would otherwise wait for this import after the job's end.
        import cli.download  # noqa: F401

    def conclude_later(status: int) -> int:
        with Client.open(peer_folder) as new_client:
            return _conclude(job, new_client, output_stream.job, output, status, home)

    output_stream = (
        BatchOutputStream(peer_folder, client, job.command, is_local_grid=is_local_grid)
        if job.command
        else OutputStream(peer_folder, client, is_local_grid=is_local_grid)
    )
    try:
        stream = client.stream("submit", submission=submission, detach=False)
        outcome = output_stream.run(stream, accepted)
        status = status_of_outcome(outcome)
        # After a job in place, refresh this machine's NFS cache so that the job's files show.
        see_files(output_stream.client, output_stream.job)
        report_end(output_stream.client, output_stream.job, outcome)
        if status and job.may_ask and question.can_ask():
            from cli.submitting.missed import Missed

            if missed := Missed.of(Home.open(), output_stream.client, output_stream.job):
                can_restart = sys.stdout.isatty() or not output_stream.has_printed
                later = partial(conclude_later, status)
                discard = Staging(missed.job.id, into).remove
                raise _Lacking(job, missed, status, can_restart, later, discard)
        return _conclude(job, output_stream.client, output_stream.job, output, status, home)
    except Detached:
        if home is not None:
            job.remember(home, output_stream.job)
        return DETACHED
    finally:
        output_stream.client.close()


def _conclude(
    job: Job, client: Client, id_: str, output: Path | None, status: int, home: Home | None
) -> int:
    """Download an ended job's files, and say how to resume it. The arguments are `_follow`'s."""
    from cli.staging import Staging

    target = _target_of(job, output)
    try:
        download_files(client, id_, target, status)
    finally:
        # The job ends with a local grid, so its download can't be continued.
        if home is None:
            Staging(id_, output or Path(os.curdir)).remove()
    if status and home is not None:
        folders.remember_target(home, id_, target)
        job.remember(home, id_)
        reruns.offer(home, client, id_)
    return status


def _target_of(job: Job, output: Path | None) -> folders.Target:
    # A program that is not sent, such as gzip, gets a made-up path in the working folder.
    script = (job.command.program.file or "program") if job.command else job.script
    arguments = job.command.mentioned if job.command else job.arguments
    return folders.Target(
        str(output or ""), str(script), [word for word in arguments if "../" in word]
    )


def download_files(client: Client, id_: str, target: folders.Target, status: int) -> None:
    """Download the job's files.

    If the job itself failed, a download error is only printed, so that the command still exits with
    the job's status.
    """
    from cli.download import OUTPUT_PREFIX, fetch, fetch_in_place, history_of

    script = Path(target.script)
    try:
        files = client.ask(Result, "result", job=id_, stdout=False, saved="files").files
        history = history_of(Home.open().path, client, id_)
        if target.output:
            fetch(client, id_, files, Path(target.output), OUTPUT_PREFIX, script, history=history)
        else:
            # Each file goes where a local run would have put it.
            fetch_in_place(client, id_, files, script, target.arguments, history=history)
    except ControlError as error:
        if status == 0:
            raise
        console.fail(error)


def _settle_downloads() -> None:
    """Finish what an interrupted download has left half done here, so that no job gets that."""
    record = Record(Home.open().path)
    with contextlib.suppress(RecordError):
        if record.plans():
            # Imported here because nearly no submission needs it.
            from cli import download_plan

            download_plan.settle(record, os.getcwd())


def pack_job(job: Job, staging: Path, client: Client | None = None) -> Any:
    """Pack the job into the folder `staging`, and return the submission as plain data.

    `client` is None if the peer has not started yet. Raises PackError or UsageError if something is
    wrong with the script or its options, and ControlError if the peer has no room for its files.
    """
    console.busy(f"Preparing {job.called}: its files and packages")
    from grid.ipc import wire
    from grid.packing import checkout, locale
    from grid.packing.pack import pack
    from grid.packing.staging import Recipient

    # Through these callbacks, packing shows its progress, and asks the peer which input files it
    # has already, which package index it uses, and which folders the members share.
    recipient = Recipient(console.busy, members=partial(_members, None))
    if client:
        recipient = Recipient(
            console.busy,
            partial(_stored_packs, client),
            partial(_peers_index, client),
            partial(_members, client),
            os.fspath(client.home),
        )
    if "dry-run" not in job.options:
        _settle_downloads()
    job.originals.folder, job.originals.taken_s = os.getcwd(), time.time()
    options = dict(job.options)
    # 1. Complete the options.
    _add_stdin(job, options, staging)
    job.originals.program = program_of(job.command, job.module, job.script)
    has_answers = not (job.in_place or job.ignores_answers)
    remembered = Answers(os.getcwd()).apply(options, job.originals.program) if has_answers else []
    # A shell's user sees at once what it lacks.
    if job.is_shell:
        options["is-shell"] = True
    # 2. Pack the job. One that works in place uses the user's own folder instead of a copy.
    if job.in_place:
        from grid.packing.in_place import InPlacePacker

        packer = InPlacePacker(options, staging, recipient)
        if job.command:
            submission = packer.command(job.command)
        else:
            submission = packer.script(job.script, job.arguments, job.module)
    elif job.command:
        from grid.packing.commands.pack import pack_command

        submission = pack_command(job.command, options, staging, job.option_names, recipient)
    else:
        submission = pack(
            job.script,
            job.arguments,
            options,
            staging,
            option_names=job.option_names,
            module=job.module,
            recipient=recipient,
        )
    # 3. Add environment variables, and the features that a peer `needs` to take part.
    _add_connection_settings(submission)
    if "cache" in options:
        submission.needs.append(Trait.CACHE)
    # These carry the user's language, time zone and umask. The peer puts them into the job's spec
    # without encrypting them.
    variables = locale.variables()
    if "as-is" in options:
        submission.needs.append(Trait.AS_IS)
        variables[wire.AS_IS] = "1"
    # Without a peer, the job runs on a local grid, or not at all.
    has_readers_note = any(isinstance(note, ReadersNote) for note in submission.notes)
    if has_readers_note and not (client and client.call("has_other_owners")):
        submission.notes = [note for note in submission.notes if not isinstance(note, ReadersNote)]
    job.notes.extend([*remembered, *submission.notes])
    _note_originals(job, submission)
    submission.checkout = checkout.record(submission)
    public = replace(submission, versions={}, unsent_stamps={}, closed=[], project=[])
    return plain(public) | {"locale": variables}


def _note_originals(job: Job, submission: Submission) -> None:
    """Keep the versions of the user's files, which stay on this machine."""
    job.originals.sent, job.originals.unsent = submission.versions, submission.unsent_stamps
    job.originals.closed = submission.closed
    job.named_variables[:] = submission.named_variables
    if job.is_shell:
        job.originals.specs = [*job.options.get("files", ())]
        job.originals.needed = sorted(submission.versions.keys() - submission.project)
        job.originals.levels = submission.cwd.count("/")


def _add_stdin(job: Job, options: OptionValues, staging: Path) -> None:
    """Choose the job's stdin, and add it to `options`.

    The option "stdin" names a file whose content is sent now. `_send_replaceable` may set
    "stdin-path" instead, which is read only when the job starts.
    """
    from grid.ipc import wire

    stdin = job.stdin
    if stdin is None and _may_take_stdin(job):
        if _reads_stdin(job):
            stdin = "-"
        elif not command_jobs.is_stdin_exhausted():
            if _python_script(job):
                options["stdin-path"] = wire.UNREAD_STDIN
            elif job.command:
                command_jobs.check_unread_stdin(job.command)
    if job.after:
        _send_replaceable(job, options)
    if stdin is not None and "stdin-path" not in options:
        options["stdin"] = str(_stdin_file(stdin, staging))


def _add_connection_settings(submission: Submission) -> None:
    """Give a job the user's settings for PostgreSQL, S3 and views, if its packages can use them."""
    if "adbc-driver-postgresql" in (submission.lock or ""):
        from grid.data.sql.sources import libpq

        submission.env.update(libpq.for_submission())
    if "obstore" in (submission.lock or ""):
        from grid.data.sql.sources import urls

        submission.env.update(urls.for_submission())
    if "datafusion" in (submission.lock or ""):
        from grid.data.sql.sources import view_copies

        # A script that uses no view must run even while grid:// can't be read.
        with contextlib.suppress(OSError, ControlError):
            submission.env.update(view_copies.for_submission())


def _send_replaceable(job: Job, options: OptionValues) -> None:
    """Add a dependent job's item lists and stdin file to the files in `options`.

    An earlier job's output can then replace them. With `--after scan --each-line todo.txt`, for
    example, `scan` may be the job that writes `todo.txt`.
    """
    from grid.packing.commands.sources import replaceable
    from grid.packing.credentials import may_send

    # A source is an option that supplies items, such as `--each-line`. `replaceable` gives a file's
    # relative path, or "" if no job could write the file, as for a pipe.
    paths = [source.file for source, _ in job.command.sources] if job.command else []
    if job.stdin and (path := replaceable(job.stdin)):
        options["stdin-path"] = path
        paths.append(path)
    if not job.in_place:
        # The user has not named these to `--file`, so they must not bypass the job's gate.
        admitted = filter(may_send, paths)
        options["files"] = [*options.get("files", ()), *filter(os.path.isfile, admitted)]


def _may_take_stdin(job: Job) -> bool:
    """Return whether this command's stdin is a file or a pipe that may be meant for the job."""
    if "dry-run" in job.options or job.is_shell:
        return False
    with contextlib.suppress(OSError, ValueError):
        if (script := _python_script(job)) and HEADER_STDIN.search(script.read_bytes()):
            return False
    if not command_jobs.is_stdin_redirected():
        return False
    from grid.packing import project_settings

    script = Path(job.command.program.file if job.command else job.script).absolute()
    return "stdin" not in project_settings.read(script.parent if script.is_file() else Path.cwd())


def _reads_stdin(job: Job) -> bool:
    """Return whether the job may read its stdin. Only Python code can be seen not to.

    Commands with items don't count, because they are often submitted in a `while read` loop.
    """
    from grid.packing import stdin

    if job.command and job.command.items is not None:
        return False
    script = _python_script(job)
    arguments = job.command.program.words if job.command else job.arguments
    try:
        return not script or stdin.is_read(script, job.module, arguments)
    # Packing reports a broken script. A notebook ends up here too, and has no stdin.
    except (PackError, OSError, RecursionError):
        return False


def _python_script(job: Job) -> Path | None:
    """Return the job's Python script, or None unless its process notices a read of stdin."""
    if not job.command:
        return job.script
    # Slurm's `--input` replaces stdin, and a file of requirements may bring conda's Python.
    is_guarded = not job.command.adjust and "requirements" not in job.options
    program = job.command.program
    return Path(program.file) if program.is_python and is_guarded else None


def _stdin_file(file_name: str, staging: Path) -> Path:
    """Return the file that `--stdin` names. For "-", copy our own stdin into `staging` first."""
    from grid.packing import typed_paths

    if file_name != "-":
        if not Path(file_name).is_file():
            raise UsageError(
                f"no such file for --stdin: {file_name}",
                "name a regular file, or pipe the input in with --stdin -",
            )
        # The path must be absolute, because the peer runs in a different working folder.
        return Path(typed_paths.direct(file_name)).absolute()
    path = staging / "stdin"
    stdin = sys.stdin.fileno()
    if not (os.isatty(stdin) or select.select([stdin], [], [], SILENT_S)[0]):
        console.say("Waiting for stdin, which is the job's input. If it needs none, add </dev/null")
    with path.open("wb") as file:
        while True:
            while not select.select([stdin], [], [], WAKE_S)[0]:
                pass
            if not (data := os.read(stdin, 1 << 20)):
                return path
            file.write(data)


@contextlib.contextmanager
def staging_folder(parent: Path) -> Iterator[Path]:
    """Create a temporary folder in `parent` for a submission's files, and remove it afterwards.

    The peer takes the files when it accepts the job, so the folder is not needed after that.
    """
    try:
        path = Path(tempfile.mkdtemp(prefix="submit-", dir=parent))
    except OSError as error:
        raise Failure(
            "disk",
            f"can't write to {parent}: {error.strerror}",
            "make room on that disk or correct the permissions, and run this again",
            status=GRID_FAILED,
        ) from None
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)
