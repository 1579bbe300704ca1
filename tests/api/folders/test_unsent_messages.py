"""Tests the error messages about files that are missing in a submitted job."""

from __future__ import annotations

import importlib
import os
import subprocess
from collections.abc import Callable

import msgspec
import pytest

from grid.api.folders import unsent_messages
from grid.ipc import wire

DESK = "/jobs/code/desk"
SETUP = wire.Setup(
    "worker", "ab", "job", "cd", 7, f"{DESK}/job.py", (), DESK, "", name="red", code="/jobs/code"
)


def chained() -> None:
    try:
        os.stat("my data.csv")
    except OSError as error:
        raise RuntimeError("no table") from error


UNSENT = "was not sent with the job; if you have it: grid submit --file"
OPEN = "; if the script writes it: close it before the call"


@pytest.mark.parametrize(
    ("look", "note"),
    [
        (lambda: os.stat("a.csv"), f"a.csv {UNSENT} a.csv job.py{OPEN}"),
        (lambda: os.stat(b"/jobs/code/desk/x/a.csv"), f"x/a.csv {UNSENT} x/a.csv job.py{OPEN}"),
        (lambda: os.stat("/jobs/code/a.csv"), f"../a.csv {UNSENT} ../a.csv job.py{OPEN}"),
        (lambda: os.stat(".env"), f".env {UNSENT} .env job.py{OPEN}"),
        (chained, f"my data.csv {UNSENT} 'my data.csv' job.py{OPEN}"),
        (
            lambda: os.stat("/nowhere/a.csv"),
            "/nowhere/a.csv is not on peer red: use a relative path, because files beside the"
            " script are sent with the job and files written there are returned to you",
        ),
        (
            lambda: subprocess.run(["nosuchprogram"]),
            "there is no program nosuchprogram on peer red: check its name, or install it there",
        ),
        (
            lambda: importlib.import_module("nosuch.part"),
            "nosuch was not sent with the job: if it is your own code, add the line"
            " `import nosuch` to the script; otherwise declare its package with --with PACKAGE",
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
    told = [
        *getattr(caught.value, "__notes__", ()),
        *getattr(caught.value.__cause__, "__notes__", ()),
    ]
    assert told == ([note] if note else [])


def test_session_has_no_command_to_type() -> None:
    error = FileNotFoundError(2, "No such file or directory", "a.csv")
    unsent_messages.explain(error, msgspec.structs.replace(SETUP, kind=wire.JobKind.SESSION))
    assert error.__notes__ == [
        "a.csv is not on peer red: grid.connect() doesn't send your files, "
        "so pass their contents to the tasks"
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
    assert missing.__notes__[0].startswith("/nowhere/a.csv is out of reach on peer red")


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (FileNotFoundError("/nowhere/a.parquet"), "--share /nowhere "),
        (Exception('No files found that match the pattern "~/a.csv"'), "--share /nowhere/home "),
        (
            Exception('expanded paths were empty (paths: [{ inner: "/nowhere/*.csv" }])'),
            "--share /nowhere/ ",
        ),
        (Exception("/bin/sh: cannot open /nowhere/a.txt"), "--share /nowhere "),
        (Exception('Failed to download extension "httpfs"'), "--network"),
    ],
)
def test_error_of_a_library_gets_advice(
    error: Exception, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/nowhere/home")
    unsent_messages.explain(
        error, msgspec.structs.replace(SETUP, sandbox=wire.SandboxInfo(("/",), (), network=False))
    )
    assert advice in error.__notes__[-1]
