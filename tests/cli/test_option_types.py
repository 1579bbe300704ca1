"""Tests that ordinary command lines are parsed without pydantic, whose import takes 0.1 s."""

from __future__ import annotations

import subprocess
import sys

from tests import PATIENCE_S
from tests.program import shell

PARSE = """
import sys
from cli.main import _command

def parse(name, *words):
    return _command(name).commands[name].make_context(name, list(words)).params

join = parse("join", "--slots", "2", "--allow-network")
print(join["slots"], join["allow_network"], join["relay"], parse("join", "--no-relay")["relay"])
parse("invite", "--json")
parse("submit", "-d", "job.py")
parse("sql", "SELECT 1")
print("pydantic" in sys.modules)
"""


def test_flags_and_defaults_need_no_pydantic() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PARSE],
        env=shell(),
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert done.stdout == "2 True None False\nFalse\n", done.stderr
