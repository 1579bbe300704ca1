# /// script
# dependencies = []
# ///
"""Runs a program's steps, as a job's script or at home. `runs.py` appends the call of `main`.

This file is copied into the user's folder, so it imports nothing from the tests.
"""

import glob
import gzip
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path


def run(steps):
    """Run steps, and return what they have printed. An error ends only its step."""
    lines = []
    names = {"glob": glob, "os": os, "shutil": shutil, "Path": Path}
    names["print"] = lambda *values: lines.append(" ".join(map(str, values)))
    for code, is_python in steps:
        lines.append(f"@@ {code}")
        if is_python:
            try:
                exec(code, names)
            except OSError:
                lines.append("failed")
        else:
            line = f"export LC_ALL=C; {{ {code}; }} || echo failed"
            done = subprocess.run(line, shell=True, input=b"", stdout=subprocess.PIPE)
            lines.append(done.stdout.decode(errors="replace"))
    return "\n".join(lines)


def main(map_tasks):
    """Run the plan that the argument names. Every second stage is a call of `map_tasks`."""
    with gzip.open(f"steps/{sys.argv[1]}.gz") as file:
        stages = json.load(file)
    for number, parts in enumerate(stages):
        for text in map_tasks(run, parts) if number % 2 else map(run, parts):
            print(text)
