"""The examples in README.md and below docs/ work. A block's fence says how it is tested.

- `python`: a complete script, which must succeed under `python` in an empty folder. If the next
  block is fenced `output`, that block is the script's exact stdout. A first line such as `# pi.py`
  names the script's file. A script that imports PyTorch runs only where that is installed.
- `python fragment`: the code is only compiled.
- `sh` and `console`: each `grid` command is parsed by the real command line, but not run. Values
  aren't checked, because examples have placeholders such as `JOB`.
"""

from __future__ import annotations

import functools
import importlib.util
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise

import pytest

from cli import application
from tests import PATIENCE_S
from tests.docs import markdown
from tests.program import ROOT

pytestmark = pytest.mark.slow


PROMPT = re.compile(r"[\w.@-]*\$ ")
WITH_GRID = re.compile(r"(^|[\s(])grid ")


def scripts() -> Iterator[object]:
    """Yield each complete script, with its expected stdout or None, as a test's parameters."""
    for page in markdown.manual():
        for block, following in pairwise([*markdown.blocks(markdown.read(page)), None]):
            if block.language == "python":
                output = following.text if following and following.language == "output" else None
                yield pytest.param(block.text, output, id=f"{markdown.name(page)}:{block.line}")


def shell_words(text: str) -> list[str]:
    """Split a command line into words and operators. Raises ValueError if it is incomplete."""
    lexer = shlex.shlex(re.sub(r" \d>", " >", text), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    return list(lexer)


def grid_commands(block: markdown.Block) -> Iterator[list[str]]:
    """Yield the arguments of each `grid` command in a block, also in pipelines and lists."""
    lines = iter(block.text.replace("\\\n", " ").splitlines())
    for line in lines:
        prompt = PROMPT.match(line)
        line = line[prompt.end() :] if prompt else line
        if not WITH_GRID.search(line) or (block.language == "console" and not prompt):
            continue
        while True:
            try:
                words = shell_words(line)
                break
            except ValueError:  # A quoted word continues on the next line.
                line += "\n" + next(lines)
        command: list[str] = []
        for word in [*words, ";"]:
            if word and not word.strip("();<>|&"):
                if command[:1] == ["grid"]:
                    yield command[1:]
                command = [word] if word[0] in "<>" else []  # A file's name follows a redirection.
            elif command or not re.match(r"\w+=", word):  # Variables may be set before a command.
                command.append(word)


@functools.cache
def command_line():
    return application.build()


def mistake(arguments: list[str]) -> str:
    """Return the command-line parser's error for these arguments, or "" if it accepts them."""
    command = command_line()
    if arguments and not arguments[0].startswith("-"):
        name, *arguments = arguments
        if name not in command.commands:
            return f"No such command: {name}"
        command = command.commands[name]
    settings = {**command_line().context_settings, **command.context_settings}
    parser = command.make_parser(command.context_class(command, **settings))
    try:
        _, extra, _ = parser.parse_args(list(arguments))
    except Exception as error:  # typer has a private copy of click's exceptions.
        return str(error)
    return f"Too many arguments: {' '.join(extra)}" if extra else ""


@pytest.mark.parametrize(("script", "output"), list(scripts()))
def test_script_runs_and_prints_what_the_page_shows(script, output, tmp_path):
    if "import torch" in script and not importlib.util.find_spec("torch"):
        pytest.skip("PyTorch is not installed")
    folder = tmp_path / "work"
    folder.mkdir()
    named = re.match(r"# (\w+\.py)\b", script)
    path = folder / (named[1] if named else "job.py")
    path.write_text(script, encoding="utf-8")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("GRID_")}
    ended = subprocess.run(
        [sys.executable, path.name],
        cwd=folder,
        env=inherited | {"GRID_HOME": str(tmp_path / "home")},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        timeout=PATIENCE_S,
    )
    assert ended.returncode == 0, ended.stderr
    if output is not None:
        assert ended.stdout == output


@pytest.mark.parametrize("page", markdown.manual(), ids=markdown.name)
def test_code_compiles_and_commands_parse(page):
    mistakes = []
    blocks = markdown.blocks(markdown.read(page))
    for before, block in pairwise([None, *blocks]):
        where = f"{markdown.name(page)}:{block.line}"
        if block.language in ("python", "python fragment"):
            compile(block.text, where, "exec", dont_inherit=True)
        elif block.language in ("sh", "console"):
            found = filter(None, map(mistake, grid_commands(block)))
            mistakes += [f"{where}: {each}" for each in found]
        elif block.language == "output" and not (before and before.language == "python"):
            mistakes.append(f"{where}: no complete script comes before this output")
    assert mistakes == []


def test_messages_advise_only_options_that_the_command_has():
    files = [path for package in ("cli", "dht", "grid") for path in (ROOT / package).rglob("*.py")]
    text = "".join(path.read_text("utf-8") for path in files)
    advised = set(re.findall(r"\bgrid (add|invite|join|leave|set) (?:-d )?(--[a-z-]+)", text))
    assert len(advised) > 20
    assert [each for each in advised if "No such option" in mistake(list(each))] == []


def test_commands_are_found_in_shell_syntax():
    text = (
        "GRID_HOME=a grid leave; grid join -d - <<<INVITE  # it's a grid now\n"
        'grid sql "SELECT 1\nFROM t" \\\n  -o a.csv 2>errors | grid put - grid://a\n'
        "echo grid is no command here\n"
    )
    assert list(grid_commands(markdown.Block("sh", text, 1))) == [
        ["leave"],
        ["join", "-d", "-"],
        ["sql", "SELECT 1\nFROM t", "-o", "a.csv"],
        ["put", "-", "grid://a"],
    ]
    session = markdown.Block("console", "desk$ grid invite\ngrid join - <<<grid1\n", 1)
    assert list(grid_commands(session)) == [["invite"]]


@pytest.mark.parametrize("line", ["sumbit a.py", "jobs --nope", "show a b", "join --slots", "--no"])
def test_wrong_commands_are_noticed(line):
    assert mistake(line.split())


@pytest.mark.parametrize("line", ["submit -d a.py --its-own", "join --slots N", "jobs -h", "-V"])
def test_right_commands_are_accepted(line):
    assert mistake(line.split()) == ""
