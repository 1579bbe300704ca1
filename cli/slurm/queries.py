"""Implements Slurm's commands other than `sbatch`. Each function takes its command line.

The grid is one cluster with one partition and no accounts, so the options that select among those
are accepted and have no effect. Any option that is not declared here is refused by name.
"""

from __future__ import annotations

import argparse
import getpass
import os
import re
import time
from collections.abc import Iterable
from datetime import date, datetime, timedelta
from typing import Final, NoReturn

from cli.display.console import console
from cli.errors import UsageError
from cli.options import open_client
from cli.slurm import formats, runs
from cli.slurm.formats import PARTITION
from cli.slurm.runs import LIVE, STATE_CODES, Run
from grid.ipc.control_client import Client, ControlError
from grid.ipc.job_numbers import ARRAY_RUNS_MAX, CANCELLED_SUFFIX, number_of
from grid.packing.commands import items
from grid.peer.home import Home

ENDED_SHOWN_S: Final = 86_400
"""`squeue --states all` lists a job for this long after its end. Slurm calls this MinJobAge."""
JOB_ID: Final = r"([0-9]{1,10})(?:_([0-9]{1,9}|\[[0-9,%-]+\]))?(\.\w+)?"
"""Matches a job's number, perhaps with indexes of its array, and with a step."""
OTHER_STATES: Final = "BF CF CG DL NF OOM PR RD RF RH RQ RS RV SE SI SO ST S"
"""The codes of Slurm's states that no job of the grid has."""


class Parser(argparse.ArgumentParser):
    """Reads the options that select jobs. `users` and `states` are spelled differently by each."""

    def __init__(self, program: str, users: str = "--user", states: str = "-t") -> None:
        super().__init__(program, add_help=False)
        self.add_argument("--help", action="help")
        self.add_list("-u", users, dest="users")
        self.add_list(states, "--states", "--state", dest="states")
        self.add_argument("--me", action="store_const", const=[getpass.getuser()], dest="users")
        self.add_argument("-M", "--clusters", "--cluster")
        self.add_argument("-A", "--account", "--accounts")

    def add_list(self, *names: str, dest: str) -> None:
        """Declare an option that can be repeated, and whose values are separated by commas."""
        self.add_argument(*names, dest=dest, action="extend", default=[], type=_split)

    def add_flag(self, *names: str) -> None:
        self.add_argument(*names, action="store_true")

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"the grid's {self.prog}: {message}", f"see: {self.prog} --help")


def _split(text: str) -> list[str]:
    return re.findall(r"(?:\[.*?\]|[^,])+", text)


def _select(home: Home, client: Client, given: argparse.Namespace, since_s: float) -> list[Run]:
    """Return the runs that the options select. Without ids, jobs must last until `since_s`."""
    indexes: dict[int, set[str]] = {}
    for word in given.jobs:
        if not (match := re.fullmatch(JOB_ID, word)):
            raise UsageError(
                f"{word!r} is not a job's id", "write it as in 123456789 or 123456789_4"
            )
        number, index, step = match.groups("")
        listed = map(str, items.array_indexes(index.strip("[]"))) if index else [""]
        # The grid keeps no record of steps.
        indexes.setdefault(int(number), set()).update(() if step else listed)
    states = _states(given.states)
    rows, me = runs.jobs(home, client, indexes)
    own_names = {getpass.getuser(), str(os.getuid())}
    selected: list[Run] = []
    for row in rows:
        is_asked = number_of(row.id) in indexes
        is_recent = (
            row.state in ("pending", "running") or (row.ended_s or row.submitted_s) >= since_s
        )
        if not (is_asked if indexes else is_recent) or row.name not in (given.names or [row.name]):
            continue
        # Colleagues may have the same user name as this user.
        users = own_names if row.owner == me else {row.owner_label, row.owner_name} - own_names
        if not given.users or users.intersection(given.users):
            selected += (
                run
                for run in runs.runs_of(row)
                if run.state in states and (not is_asked or indexes[run.number] & {"", run.item})
            )
    return selected


def _states(words: list[str]) -> set[str]:
    """Return the states that names or codes select. Raises UsageError."""
    names = {word.upper() for word in words} or {"ALL"}
    other_names = "COMPLETING", "CONFIGURING", "SUSPENDED", "REQUEUED", "PREEMPTED", "NODE_FAIL"
    known = {"ALL", *STATE_CODES, *STATE_CODES.values(), *OTHER_STATES.split(), *other_names}
    if unknown := sorted(names - known):
        raise UsageError(f"the grid lacks the state {unknown[0]}", f"use: {', '.join(STATE_CODES)}")
    return {state for state, code in STATE_CODES.items() if names & {"ALL", state, code}}


def _print(lines: Iterable[str]) -> None:
    console.raw("".join(f"{line}\n" for line in lines).encode(errors="replace"))


def squeue(words: list[str]) -> None:
    """List the pending and the running jobs."""
    parser = Parser("squeue", users="--users")
    parser.add_list("-j", "--jobs", dest="jobs")
    parser.add_list("-n", "--name", dest="names")
    parser.add_argument("-o", "--format", default="%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R")
    parser.add_argument("-p", "--partition")
    for names in ("-h", "--noheader"), ("-r", "--array"), ("-a", "--all"):
        parser.add_flag(*names)
    given = parser.parse_args(words)
    given.states = given.states or [*LIVE]
    home, client = open_client()
    with client:
        selected = _select(home, client, given, time.time() - ENDED_SHOWN_S)
    listed = selected if given.array else runs.folded(selected)
    _print(formats.by_symbols(given.format, formats.SQUEUE_FIELDS, listed, not given.noheader))


def _time(text: str) -> float:
    """Parse a time such as "2027-01-31T12:00", "today" or "now-2hours"."""
    if match := re.fullmatch(r"now(?:([+-]\d{1,9})(?:(second|minute|hour|day|week)s?)?)?", text):
        offset = timedelta(**{f"{match[2] or 'second'}s": int(match[1] or 0)})
        return time.time() + offset.total_seconds()
    is_today = text in ("today", "midnight")
    return datetime.fromisoformat(date.today().isoformat() if is_today else text).timestamp()


def sacct(words: list[str]) -> None:
    """List this user's jobs of today, or the jobs that are asked for."""
    parser = Parser("sacct", states="-s")
    parser.add_list("-j", "--jobs", dest="jobs")
    parser.add_list("--name", dest="names")
    parser.add_list("-o", "--format", dest="fields")
    parser.add_argument("-S", "--starttime", type=_time, default="today")
    parser.add_argument("-E", "--endtime", type=_time, default=float("inf"))
    parser.add_argument("-p", "--parsable", dest="line_end", action="store_const", const="|")
    parser.add_argument("-P", "--parsable2", dest="line_end", action="store_const", const="")
    for names in ("-n", "--noheader"), ("-X", "--allocations"), ("-a", "--allusers"):
        parser.add_flag(*names)
    given = parser.parse_args(words)
    default_fields = "JobID", "JobName", "Partition", "Account", "State", "ExitCode"
    columns = [*formats.columns(given.fields or default_fields)]
    if not (given.users or given.jobs or given.allusers):
        given.users = [getpass.getuser()]
    home, client = open_client()
    with client:
        selected = _select(home, client, given, given.starttime)
    listed = runs.folded([run for run in selected if run.job.submitted_s <= given.endtime])
    _print(formats.table(columns, listed, not given.noheader, given.line_end))


def scancel(words: list[str]) -> None:
    """Begin to cancel jobs of this user, or single runs of their arrays."""
    parser = Parser("scancel")
    parser.add_argument("ids", nargs="*", type=_split)
    parser.add_list("-n", "--name", "--jobname", dest="names")
    parser.add_flag("-Q", "--quiet")
    given = parser.parse_intermixed_args(words)
    given.jobs = [job for jobs in given.ids for job in jobs]
    if not (given.jobs or given.names or given.users or given.states):
        parser.error("no job is named")
    if {*given.users} - {getpass.getuser(), str(os.getuid())}:
        raise UsageError(
            "scancel cancels only your own jobs", "an admin can type: grid cancel --force"
        )
    given.users = [getpass.getuser()]
    home, client = open_client()
    with client:
        selected = _select(home, client, given, 0)
        live = [run for run in selected if run.state in LIVE]
        for job in {run.job.id: run.job for run in live}.values():
            chosen = [run for run in live if run.job is job]
            is_named_whole = not given.jobs or str(chosen[0].number) in given.jobs
            if not job.array or (is_named_whole and not given.states):
                client.call("begin_cancel", job=job.id)
            elif job.in_place:
                for run in chosen:
                    (runs.records_of(job) / f"{run.position}{CANCELLED_SUFFIX}").touch()
            else:
                raise UsageError(
                    "only the whole of that array can be cancelled", "leave out the index"
                )
    found = {str(run.number) for run in selected}
    unknown = [job for job in given.jobs if job.partition("_")[0] not in found]
    if unknown and not (given.states or given.names or given.quiet):
        raise ControlError("unknown-job", f"you have no job {unknown[0]}", "list jobs with: squeue")


def sinfo(words: list[str]) -> None:
    """Describe the grid's one partition."""
    parser = Parser("sinfo")
    parser.add_argument("-o", "--format", default="%9P %.5a %.10l")
    parser.add_flag("-h", "--noheader")
    given = parser.parse_args(words)
    fields = {
        "P": ("PARTITION", lambda name: f"{name}*"),
        "R": ("PARTITION", str),
        "a": ("AVAIL", lambda name: "up"),
        "l": ("TIMELIMIT", lambda name: "infinite"),
    }
    _print(formats.by_symbols(given.format, fields, [PARTITION], not given.noheader))


def scontrol(words: list[str]) -> None:
    """Print the settings for which tools ask."""
    if words != ["show", "config"]:
        raise UsageError(
            "outside a job, the grid's scontrol knows only: scontrol show config",
            "to see a job, type: grid status JOB. To run it again: grid retry JOB",
        )
    settings = {
        "ClusterName": PARTITION,
        "MaxArraySize": ARRAY_RUNS_MAX + 1,
        "MinJobAge": f"{ENDED_SHOWN_S} sec",
    }
    _print(f"{name:23} = {value}" for name, value in settings.items())


def srun(words: list[str]) -> None:
    """Refuse to run. Tools look for this program to tell that they are on a cluster."""
    raise UsageError(
        "the grid's srun runs only inside a job", "type: grid submit --in-place -- COMMAND"
    )


def sacctmgr(words: list[str]) -> None:
    """List the accounts, of which there are none."""
    if not {"list", "show"}.intersection(words):
        raise UsageError("the grid has no accounts to change", "see who uses it with: grid usage")


def sshare(words: list[str]) -> None:
    """List the accounts' shares, of which there are none."""
