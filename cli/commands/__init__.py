"""The commands of the program `grid`. `COMMANDS` maps each name to its function.

A command's options are the parameters of its function (see `cli.parameters`), and users see the
function's docstring as help. `submit` and `join` have so many options that they declare them as the
fields of a `Flags` struct instead.

- Machines: `join.py`, `members.py` (invite, revoke, leave), `admit.py`, `keys.py`, `trust.py`,
  `status.py` and `doctor.py`. `grid add` has the package `cli.adding`.
- Sharing machines: `sharing/` (set, usage) and `pause.py` (pause, resume).
- Watching jobs: `watching/` (tasks, stack, report, ui). `grid top` has the package `cli.top`.
- Jobs: `submit.py`, `run.py`, `jobs.py` (jobs, show, cancel, start, explain), `results.py` (logs,
  wait, result), `retry.py` and `forget.py`.
- Working in a job: `shell/` (shell, forward, ssh-config).
- `grid slurm` has the package `cli.slurm`.
- SQL: `sql.py`, `sql_views.py`, `secrets.py`, and their helper `sql_tables.py`.
- The shared file system, grid://: `fs.py` (ls, mv, rm, fsck) and `fs_transfer.py` (put, get, cat).
"""

import importlib
from typing import Any, NamedTuple


class Command(NamedTuple):
    """The location of a command's function. `panel` is its heading in the help."""

    module: str
    function: str
    panel: str
    epilog: str = ""
    verbatim: bool = False
    """True if every word after the script's name is passed to the script."""

    def load(self) -> Any:
        """Import the command's module, and return its function."""
        return getattr(importlib.import_module(self.module), self.function)


GRID, JOBS, MACHINE = "The grid", "Jobs", "This machine"
FILES = "Files in grid://"
EXIT_STATUS = (
    "Exit status: 0 done, 1 failed, 2 incorrect usage, 3 this machine isn't on a grid or its peer "
    "isn't running. submit, wait and result exit with the script's status: see grid submit --help."
)
SCRIPT_EXIT_STATUS = (
    "Exit status: the script's own (128+N if signal N ended it), or 2 incorrect usage, "
    "120 work was lost after the script's last line, 124 timed out, 125 the grid failed or this "
    "machine's peer isn't running, 130 Ctrl-C or cancelled."
)
SHELL_EXIT_STATUS = (
    "Exit status: the command's own, or 0 detached with ~., 2 incorrect usage, 124 timed out or "
    "idle, 125 refused or the connection was lost, 130 Ctrl-C or cancelled."
)
RETRY_EXIT_STATUS = (
    "Exit status: that of a job that fails again (see grid submit --help), or 0 done, "
    "1 the retry failed, 2 incorrect usage, 3 this machine's peer isn't running."
)

FIRST_WEEK = {
    "join": "Start a grid, or add this machine to one.",
    "add": "Install grid on other machines over SSH, and add them.",
    "invite": "Print the line with which another machine joins.",
    "submit": "Run a Python script, a Slurm script or a command as a job.",
    "status": "Show all machines and jobs, or one job or machine by its name.",
    "logs": "Print the output of a job, or of one of its tasks.",
    "result": "Print a job's output, and download its files.",
    "cancel": "Cancel jobs.",
    "top": "Watch and manage the machines and jobs. For a browser: grid ui",
    "doctor": "Check this machine, and say how to fix what is wrong.",
}
"""The commands that `grid --help` lists first, each with a summary that fits on one line. They must
fit on a screen of 24 lines by 80 columns.
"""

COMMANDS = {
    "join": Command("cli.commands.join", "join", GRID),
    "add": Command("cli.adding.command", "add", GRID),
    "invite": Command("cli.commands.members", "invite", GRID),
    "admit": Command("cli.commands.admit", "admit", GRID),
    "status": Command("cli.commands.status", "status", GRID),
    "top": Command("cli.top.command", "top", GRID),
    "ui": Command("cli.commands.watching.ui", "ui", GRID),
    "usage": Command("cli.commands.sharing.usage", "usage", GRID),
    "leave": Command("cli.commands.members", "leave", GRID),
    "revoke": Command("cli.commands.members", "revoke", GRID),
    "keys": Command("cli.commands.keys", "keys", GRID),
    "submit": Command("cli.commands.submit", "submit", JOBS, SCRIPT_EXIT_STATUS, verbatim=True),
    "run": Command("cli.commands.run", "run", JOBS, verbatim=True),
    "shell": Command("cli.commands.shell.command", "shell", JOBS, SHELL_EXIT_STATUS),
    "forward": Command("cli.commands.shell.command", "forward", JOBS),
    "ssh-config": Command("cli.commands.shell.command", "ssh_config", JOBS),
    "slurm": Command("cli.slurm.command", "slurm", JOBS, verbatim=True),
    "sql": Command("cli.commands.sql", "sql", JOBS),
    "view": Command("cli.commands.sql_views", "view", JOBS),
    "secret": Command("cli.commands.secrets", "secret", JOBS),
    "jobs": Command("cli.commands.jobs", "jobs", JOBS),
    "show": Command("cli.commands.jobs", "show", JOBS),
    "logs": Command("cli.commands.results", "logs", JOBS),
    "wait": Command("cli.commands.results", "wait", JOBS, SCRIPT_EXIT_STATUS),
    "result": Command("cli.commands.results", "result", JOBS, SCRIPT_EXIT_STATUS),
    "cancel": Command("cli.commands.jobs", "cancel", JOBS),
    "start": Command("cli.commands.jobs", "start", JOBS),
    "retry": Command("cli.commands.retry", "retry", JOBS, RETRY_EXIT_STATUS),
    "forget": Command("cli.commands.forget", "forget", JOBS),
    "explain": Command("cli.commands.jobs", "explain", JOBS),
    "tasks": Command("cli.commands.watching.tasks", "tasks", JOBS),
    "stack": Command("cli.commands.watching.stack", "stack", JOBS),
    "report": Command("cli.commands.watching.report", "report", JOBS),
    "put": Command("cli.commands.fs_transfer", "put", FILES),
    "get": Command("cli.commands.fs_transfer", "get", FILES),
    "cat": Command("cli.commands.fs_transfer", "cat", FILES),
    "ls": Command("cli.commands.fs", "ls", FILES),
    "mv": Command("cli.commands.fs", "mv", FILES),
    "rm": Command("cli.commands.fs", "rm", FILES),
    "fsck": Command("cli.commands.fs", "fsck", FILES),
    "pause": Command("cli.commands.pause", "pause", MACHINE),
    "resume": Command("cli.commands.pause", "resume", MACHINE),
    "set": Command("cli.commands.sharing.settings", "set_", MACHINE),
    "clean": Command("cli.commands.clean", "clean", MACHINE),
    "trust": Command("cli.commands.trust", "trust", MACHINE),
    "doctor": Command("cli.commands.doctor", "doctor", MACHINE),
}
