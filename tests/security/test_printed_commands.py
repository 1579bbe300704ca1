"""Tests that a printed command, pasted into a shell, passes on the names in it and runs nothing
else.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cli import aside
from cli.display.text import one_line, wrap_line
from cli.staging import Staging
from grid.api.folders.sandbox_messages import if_meant
from grid.ipc.phrases import command
from grid.ipc.release import upgrade_command
from grid.packing import dotfiles
from grid.protocol.resources import Resources
from grid.scheduler.obstacles import _parts, _remedies
from tests.e2e.grids import Grid, Peer
from tests.program import ROOT

NAMES = [
    "two words",
    "wide   gap",
    'it\'s a "name"',
    "big;touch marker",
    "$(touch marker)",
    "`touch marker`",
    "';touch marker;'",
    "[bold]* \\ é #~",
]
UNPRINTABLE = ["a\tb", "x\ntouch marker\n", "\t';touch marker;'", "\x1b[2J\\'   \udcff\u202e"]
Paste = Callable[..., list[str]]


@pytest.fixture
def paste(tmp_path: Path) -> Paste:
    """Return a function that gives a line to a shell, and returns the arguments of its `grid`."""
    folder = tmp_path / "pasted"
    folder.mkdir()
    (folder / "grid").write_text('#!/bin/sh\nprintf "%s\\0" "$@"\n')
    (folder / "grid").chmod(0o755)

    def run(line: str, shell: str = "sh") -> list[str]:
        env = {"PATH": f"{folder}:{os.environ['PATH']}"}
        done = subprocess.run([shell, "-c", line], cwd=folder, env=env, capture_output=True)
        assert (done.returncode, done.stderr, os.listdir(folder)) == (0, b"", ["grid"])
        return os.fsdecode(done.stdout).split("\0")[:-1]

    return run


def on_screen(message: str, start: str) -> str:
    """Return the rest of the line from `start` on, as a narrow terminal shows the message."""
    lines = ("".join(text for text, _ in line) for line in wrap_line([(one_line(message), "")], 12))
    return next(line[line.index(start) :] for line in lines if start in line)


def test_a_shell_passes_on_every_word(paste: Paste) -> None:
    assert paste(command("grid", "", *NAMES)) == ["", *NAMES]


@pytest.mark.parametrize("name", UNPRINTABLE, ids=ascii)
def test_unprintable_names_are_escaped(paste: Paste, name: str) -> None:
    line = command("grid", name)
    assert one_line(line) == line
    assert paste(line, "bash") == [name]
    # An older `sh` doesn't decode the escapes, but must still see a single word.
    assert len(paste(line)) == 1


@pytest.mark.parametrize("name", NAMES)
def test_advice_on_tags_secrets_and_machines(paste: Paste, name: str) -> None:
    def advice(*tags: str) -> str:
        return on_screen(". ".join(_remedies(_parts(Resources(tags=frozenset(tags))))), "grid ")

    assert paste(advice(name)) == ["set", "--add-tag", name]
    assert paste(advice(name, "漢")) == ["set", "--add-tag", name, "--add-tag", "漢"]
    assert paste(advice(f"secret:{name}")) == ["secret", name]
    assert paste(on_screen(f"type: {upgrade_command([name])}", "grid ")) == ["add", name]


@pytest.mark.parametrize("name", NAMES)
def test_advice_on_files(paste: Paste, tmp_path: Path, name: str) -> None:
    assert paste("grid " + on_screen(if_meant(name), "--without")) == ["--without", name]
    (tmp_path / name).write_text("1")
    to_send = aside._advice("To send it", {str(tmp_path / name): name})
    assert paste("grid " + on_screen(to_send, "--file")) == ["--file", name]
    dotfile = f".{name}, --x"
    assert paste("grid " + dotfiles.file_options([os.path.abspath(dotfile)])) == ["--file", dotfile]
    resume = Staging("ab" * 32, tmp_path / name).resume
    assert paste(resume) == ["result", "abababab", "-o", str(tmp_path / name)]


def test_a_name_is_not_taken_for_an_option(paste: Paste) -> None:
    assert paste(upgrade_command(["ws", "--home=/x"])) == ["add", "--", "ws", "--home=/x"]


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    with Grid(tmp_path_factory.mktemp("advice"), shared=True) as grid:
        yield grid.found()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["it's  $(touch marker); *", "-n [1]"])
def test_advice_on_namesakes_selects_them(paste: Paste, peer: Peer, name: str) -> None:
    for item in "ab":
        done = peer("submit", "-d", f"--name={name}", "--tag", "absent", "--", "echo", item)
        assert done.status == 0, done.err
    words = paste(on_screen(peer("cancel", "--", name).err.splitlines()[-1], "grid cancel"))
    assert words[-1] == name
    assert peer(*words).status == 0
    jobs = peer("jobs", "--json").json["jobs"]
    assert [job["state"] for job in jobs if job["name"] == name] == ["cancelled"] * 2


# In these patterns, "\0" stands for a value of an f-string.
PROGRAMS = r"grid [a-z]+|ssh|sudo [a-z]+|sqlite3|pip install|uv python install"
ARGUMENTS = r"(?: (?:-[\w-]*|[A-Z_]+|\0))* [^\s(]*$"
BEFORE_A_WORD = re.compile(
    rf"(?:(?:^|[:(] ?|`|there |with |\0 )(?:{PROGRAMS})"
    rf"|\b(?:[Aa]dd|write|use|with|as in|or):? --?[a-z][a-z-]*){ARGUMENTS}"
)
"""Matches text after which a value is a word of a command, or of an option that we advise."""
SAFE_VALUE = re.compile(
    r"(phrases\.)?command\(.*|(short|short_id|task_name|folder_name)\(.*|id_|\w+_id|port"
    r"|.*\[:(8|16|ID_CHARS)\]|(\w+\.)?[A-Z_]+(\[0\])?"
)
"""Matches the source of values that are quoted, or are ids, numbers or constants."""
CHECKED_VALUES = {
    # These are ids, numbers, identifiers and words from a fixed list.
    "cli/commands/forget.py": {"job"},
    "cli/commands/keys.py": {"action"},
    "cli/commands/members.py": {"offer.code"},
    "cli/commands/shell/ports.py": {"pair[1]"},
    "cli/commands/watching/machine_status.py": {"others[0]"},
    "cli/commands/watching/stack.py": {"job"},
    "cli/display/jobs.py": {"folder"},
    "cli/slurm/sbatch.py": {"number_of(job)"},
    "cli/submitting/reuse.py": {"job"},
    "grid/api/commands/slurm/runs.py": {"position"},
    "grid/data/sql/errors.py": {"name"},
    "grid/data/streams/kafka.py": {"self._unset[0]"},
    "grid/packing/commands/slurm/resources.py": {"gpus", "most_slots", "max(memory_sizes) // MIB"},
    "grid/peer/reuse/requests.py": {"name", "old.options.verify or 'none'"},
    # These come from `command`.
    "cli/commands/join.py": {"option_text"},
    "grid/api/folders/sandbox_messages.py": {"share"},
    "grid/api/folders/unsent_messages.py": {"to_send"},
    "grid/packing/dotenvs.py": {"shown"},
    "grid/packing/own_code/misplaced.py": {"typed"},
    "grid/packing/packages/provided.py": {"with_options", "script"},
    "grid/worker/in_place/marker.py": {"options"},
}
"""The other values that need no quotes, by file."""
SHLEX_USERS = {
    "grid/ipc/phrases.py",
    # These write or analyse shell code, which must keep every byte in any `sh`.
    "cli/adding/bootstrap.py",
    "cli/commands/submit.py",
    "cli/slurm/command.py",
    "cli/submitting/command_jobs.py",
    "grid/api/commands/slurm/runs.py",
    "grid/packing/commands/pack.py",
    "grid/worker/child/shell/layer.py",
    "grid/worker/git/installation.py",
    # This makes the names by which `--after` and `--reuse` find stored jobs and items.
    "grid/packing/commands/command.py",
}


def bypasses(source: str) -> Iterator[str]:
    """Yield the source of each value that gets into a command without `phrases.command`."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and node.attr in ("quote", "join"):
            if ast.unparse(node.value) == "shlex":
                yield "shlex"
        elif isinstance(node, ast.JoinedStr):
            text = ""
            for part in node.values:
                if isinstance(part, ast.FormattedValue):
                    value = ast.unparse(part.value)
                    if BEFORE_A_WORD.search(text) and not SAFE_VALUE.fullmatch(value):
                        yield value
                text += str(part.value) if isinstance(part, ast.Constant) else "\0"


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ('f"type: grid set --add-tag {tag}"', ["tag"]),
        ('f"see: grid result {short(job)} -o {folder}"', ["folder"]),
        ('f"to send it, add --file {path}"', ["path"]),
        ("shlex.join(words)", ["shlex"]),
        ("f\"add {command('--file', path)}\"", []),
        ('f"no file matches --file {path}"', []),
    ],
)
def test_a_bypass_is_found(source: str, found: list[str]) -> None:
    assert list(bypasses(source)) == found


def test_no_message_builds_a_command_by_itself() -> None:
    found = set()
    for path in (path for top in ("cli", "dht", "grid") for path in (ROOT / top).rglob("*.py")):
        name = path.relative_to(ROOT).as_posix()
        allowed = CHECKED_VALUES.get(name, set()) | ({"shlex"} if name in SHLEX_USERS else set())
        found |= {f"{name}: {value}" for value in set(bypasses(path.read_text())) - allowed}
    assert not found, "build these with grid.ipc.phrases.command:\n" + "\n".join(sorted(found))
