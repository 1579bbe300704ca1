"""Tests the reading of plain command lines, and that a command imports only what it needs."""

from __future__ import annotations

import subprocess
import sys
from enum import Enum
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cli import application, parameters
from cli.commands import COMMANDS
from cli.main import main
from tests import PATIENCE_S
from tests.program import shell

pytestmark = pytest.mark.slow


WORDS = ("a", "./job.py", "", "-", "--", "-x", "-h", "0", "1", "20", "-1", "01", "1_0", "99999")


def by_typer(name: str, words: list[str]) -> dict[str, Any]:
    """Return the values with which typer would run the command."""
    with mock.patch.object(parameters, "call", return_value=None) as call:
        application.run(name, [name, *words], loaded=[name])
    return call.call_args.args[1]


def by_us(name: str, words: list[str]) -> dict[str, Any] | None:
    return parameters.read(COMMANDS[name].load(), words, COMMANDS[name].verbatim)


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_is_read_as_typer_reads_it(name: str) -> None:
    function = COMMANDS[name].load()

    def value(parameter: parameters.Parameter) -> list[str]:
        if issubclass(parameter.kind, Enum):
            return [next(iter(parameter.kind)).value]
        return [] if parameter.kind is bool else ["20"]

    declared = parameters.parameters_of(function)
    arguments = [each for each in declared if isinstance(each.declared, parameters.Argument)]
    required = [value(each)[0] for each in arguments if each.default is parameters.REQUIRED]
    options = parameters.options_of(function).items()
    everything = [word for flag, (each, _) in options for word in (flag, *value(each))]
    for words in (required, [*everything, *(value(each)[0] for each in arguments)]):
        assert by_us(name, words) == by_typer(name, words)


@settings(max_examples=150, deadline=None)
@given(st.sampled_from(["submit", "run", "invite", "logs", "rm", "view", "set"]), st.data())
def test_any_line_that_is_read_means_the_same_to_typer(name: str, data: st.DataObject) -> None:
    flags = list(parameters.options_of(COMMANDS[name].load()))
    words = data.draw(st.lists(st.sampled_from(flags) | st.sampled_from(WORDS), max_size=5))
    if (values := by_us(name, words)) is not None:
        assert values == by_typer(name, words)


@pytest.mark.parametrize(
    "line",
    ["ui --port 70000", "ui --port x", "logs --task", "logs a b", "start", "keys x y", "ls -x"],
)
def test_wrong_line_is_left_to_typer(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    name, *words = line.split()
    assert by_us(name, words) is None
    assert main([name, *words]) == 2
    assert f"See: grid {name} --help" in capsys.readouterr().err


@pytest.mark.parametrize(("line", "offered"), [("grid sta", "status"), ("grid logs --fo", "--follow")])  # fmt: skip
@pytest.mark.parametrize("shell_name", ["bash", "zsh"])
def test_completion(
    line: str,
    offered: str,
    shell_name: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("_GRID_COMPLETE", f"complete_{shell_name}")
    monkeypatch.setenv("COMP_WORDS" if shell_name == "bash" else "_TYPER_COMPLETE_ARGS", line)
    monkeypatch.setenv("COMP_CWORD", str(line.count(" ")))
    with pytest.raises(SystemExit):
        main([])
    assert offered in capsys.readouterr().out


SLOW = {"typer", "pydantic", "rich", "inspect", "pickle", "trio", "nacl", "grid.ipc.wire"}
SLOW_FOR_PACKING = {"typer", "pydantic", "trio", "nacl", "logging", "packaging", "zipfile"}


@pytest.mark.parametrize(
    ("line", "status", "needless"),
    [
        ("status", 3, SLOW),
        ("jobs --json", 3, SLOW),
        ("logs -f last", 3, SLOW),
        ("submit --retries 2 missing.py", 2, SLOW_FOR_PACKING),
        ("--help", 0, {"pydantic", *(command.module for command in COMMANDS.values())}),
    ],
)
def test_command_leaves_out_slow_imports(
    line: str, status: int, needless: set[str], tmp_path: Path
) -> None:
    code = "import sys; from cli.main import main; print('\\n', main(), *sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", code, *line.split()],
        env=shell(GRID_HOME=str(tmp_path / "home")),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    ended, *imported = done.stdout.splitlines()[-1].split()
    assert (int(ended), needless.intersection(imported)) == (status, set()), done.stderr
