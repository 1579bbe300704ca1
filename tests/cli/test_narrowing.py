"""Tests that narrowing a terminal neither leaves a live line behind nor erases other output."""

import os
import shutil
import subprocess
import sys
import time

import pyte
import pytest

from cli.display.console import Console
from tests import PATIENCE_S
from tests.program import ROOT

PROGRAM = """
import sys
from cli.display.console import console
console.say("\\n" * 30 + "kept")
console.live([[("old " * 19, "")]] * 2)
open(sys.argv[1]).read()
console.live([[("new", "")]])
input()
"""


def test_terminal_that_cuts_its_lines(capsys, monkeypatch):
    monkeypatch.setattr("cli.display.console.is_terminal", lambda stream: True)
    monkeypatch.setenv("COLUMNS", "80")
    console, screen = Console(), pyte.Screen(80, 24)
    console.say("kept")
    for width, text in (80, "old " * 19), (30, "wide " * 15), (30, "new"):
        screen.resize(24, width)
        console.live([[(text, "")]] * 2)
        pyte.Stream(screen).feed(capsys.readouterr().err.replace("\n", "\r\n"))
    assert "".join(screen.display).split() == ["kept", "new", "new"]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("tmux"), reason="tmux is not installed")
def test_terminal_that_rewraps_its_lines(tmp_path):
    def tmux(*words):
        command = ["tmux", "-f", "/dev/null", "-S", tmp_path / "s", *words]
        return subprocess.check_output(command, text=True, cwd=ROOT)

    def screen_with(word):
        deadline = time.monotonic() + PATIENCE_S
        while word not in (words := tmux("capture-pane", "-p", "-S", "-").split()):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        return words

    os.mkfifo(gate := tmp_path / "gate")
    tmux("new-session", "-d", "-x", "80", "-y", "24", sys.executable, "-c", PROGRAM, gate)
    try:
        screen_with("old")
        tmux("resize-window", "-x", "30")
        gate.write_text("")
        assert screen_with("new") == ["kept", "new"]
    finally:
        tmux("kill-server")
