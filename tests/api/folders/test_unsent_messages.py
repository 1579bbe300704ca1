"""Tests the error messages about files that are missing in a submitted job."""

from __future__ import annotations

import ctypes
import importlib
import os
import subprocess
from collections.abc import Callable

import msgspec
import pytest

from grid.api.folders import outside_writes, unsent_messages
from grid.api.settings.advice import use_setup
from grid.ipc import wire

DESK = "/jobs/code/desk"
SETUP = wire.Setup(
    "worker", "ab", "job", "cd", 7, f"{DESK}/job.py", (), DESK, "", name="red", code="/jobs/code"
)


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Forget the warnings of other tests in this process, because advice is not given twice."""
    monkeypatch.setattr(outside_writes, "current", outside_writes.Outside())


@pytest.mark.parametrize(
    ("look", "note"),
    [
        (lambda: os.stat("a.csv"), ""),
        (lambda: os.stat("/nowhere/a.csv"), ""),
        (
            lambda: subprocess.run(["nosuchprogram"]),
            "there is no program nosuchprogram on peer red: check its name, or install it there",
        ),
        (
            lambda: importlib.import_module("nosuch.part"),
            "nosuch was not sent with the job: if it is your own code, add the line"
            " `import nosuch` to the script; otherwise declare its package with --with PACKAGE",
        ),
        (
            lambda: ctypes.CDLL("libnvidia-nosuch.so.1"),
            "there is no library libnvidia-nosuch.so.1 on peer red: it is part of NVIDIA's driver,"
            " so ask for a GPU with --gpus 1",
        ),
        (lambda: importlib.import_module("json.nosuch"), ""),
        (lambda: int("x"), ""),
    ],
)
def test_error_says_how_to_send_the_file(look: Callable[[], object], note: str) -> None:
    with pytest.raises(Exception) as caught:  # noqa: PT011 - of any kind
        look()
    for _ in range(2):
        unsent_messages.explain(caught.value, SETUP)
    assert getattr(caught.value, "__notes__", []) == ([note] if note else [])


@pytest.mark.parametrize("role", ["worker", "driver"])
@pytest.mark.parametrize(
    ("name", "remedy"),
    [("my data.csv", "add --file 'my data.csv'"), (None, "add --file PATH"), ("typo.csv", "")],
)
def test_error_of_c_code_names_only_a_file_that_the_user_has(tmp_path, role, name, remedy) -> None:
    (tmp_path / "unsent.json").write_text('["desk/my data.csv"]')
    setup = msgspec.structs.replace(SETUP, role=role, unsent=str(tmp_path / "unsent.json"))
    error = RuntimeError("no table")
    error.__cause__ = FileNotFoundError(2, "No such file", name and f"{DESK}/{name}")
    for _ in range(2):
        unsent_messages.explain(error, setup)
    notes = getattr(error.__cause__, "__notes__", [])
    assert [remedy in note for note in notes] == ([True] if remedy else [])


def test_session_has_no_command_to_type() -> None:
    error = FileNotFoundError(2, "No such file or directory", "a.csv")
    unsent_messages.explain(error, msgspec.structs.replace(SETUP, kind=wire.JobKind.SESSION))
    assert error.__notes__ == [
        "a.csv is not on peer red: grid.connect() doesn't send your files, "
        "so pass their contents to the tasks, or use grid:// (grid put PATH grid://)"
    ]


def test_hidden_file_is_not_said_to_be_absent() -> None:
    missing, nameless = (
        FileNotFoundError(2, "No such file", "/nowhere/a.csv"),
        Exception("unable to open database file"),
    )
    for error in (missing, nameless):
        unsent_messages.explain(
            error,
            msgspec.structs.replace(SETUP, sandbox=wire.SandboxInfo(("/",), (), network=False)),
        )
        assert "grid set --share" in error.__notes__[-1]


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (FileNotFoundError("/nowhere/a.parquet"), "--share /nowhere "),
        (
            Exception('No files found that match the pattern "~/a.csv"'),
            "--share /people/ann/a.csv ",
        ),
        (
            Exception('expanded paths were empty (paths: [{ inner: "/nowhere/*.csv" }])'),
            "--share /nowhere/ ",
        ),
        (Exception("/bin/sh: cannot open /nowhere/a.txt"), "--share /nowhere "),
        (Exception('Failed to download extension "httpfs"'), "--network"),
    ],
)
def test_error_of_a_library_gets_advice(
    error: Exception, remedy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/people/ann")
    unsent_messages.explain(
        error, msgspec.structs.replace(SETUP, sandbox=wire.SandboxInfo(("/",), (), network=False))
    )
    assert remedy in error.__notes__[-1]


def test_unedited_program_is_not_told_to_use_setup(monkeypatch: pytest.MonkeyPatch) -> None:
    assert use_setup("Add it") == "Add it in a function passed to grid.setup"
    monkeypatch.setenv(wire.AS_IS, "1")
    assert "grid.setup" not in use_setup("Add it")


@pytest.mark.parametrize("sandbox", [None, wire.SandboxInfo(("/",), (), network=False)])
@pytest.mark.parametrize(
    ("command", "status", "errors", "is_told"),
    [
        (["git", "rev-parse", "HEAD"], 128, None, True),
        ("/usr/bin/git describe", 128, None, True),
        ("make", 2, "fatal: not a git repository (or any parent)", True),
        (["git", "diff", "--no-index", "a", "b"], 1, None, False),
        (["digit"], 128, None, False),
    ],
)
def test_git_is_said_to_lack_its_repository(sandbox, command, status, errors, is_told) -> None:
    error = subprocess.CalledProcessError(status, command, stderr=errors)
    unsent_messages.explain(error, msgspec.structs.replace(SETUP, sandbox=sandbox))
    assert ("--env DATE=" in "".join(getattr(error, "__notes__", ()))) == is_told
