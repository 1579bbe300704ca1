"""Runs programs of one style together, either as one job or serially in a plain folder."""

from __future__ import annotations

import gzip
import json
import os
import re
import stat
import subprocess
import sys
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests import PATIENCE_S
from tests.e2e.files.oracle import interpreter, signals
from tests.e2e.files.oracle.programs import FIRST_MAP, STAGES, Program
from tests.e2e.files.oracle.thresholds import BUDGET_BYTES, LARGE_BYTES
from tests.e2e.grids import Peer

UMASK = 0o022
"""The umask that the calling process must have before it starts peers or runs programs."""
COMMAND = 'eval "$(gzip -dc "steps/$1.gz")"'
"""The script for an item. Compression hides the paths that the grid would otherwise send."""
BALLAST_FILE_BYTES = LARGE_BYTES // 2 - 1
BALLAST_FILES = 2 * BUDGET_BYTES // BALLAST_FILE_BYTES + 1
"""A heavy job gets this many more inputs, which use up the budgets even if it has one program."""


class Entry(NamedTuple):
    """A file, link or folder, with the properties that are compared."""

    kind: str
    content: bytes = b""
    mode: int = 0
    time: str = ""

    def __str__(self) -> str:
        content = interpreter.summary(self.content)
        return f"{self.kind} of {content}, mode {self.mode:o}, time {self.time or 'any'}"


@dataclass
class Run:
    """What a run has observed and left behind."""

    observed: dict[str, str]
    """The output of each step, by its key."""
    before: dict[str, Entry]
    after: dict[str, Entry]
    status: int = 0
    stderr: str = ""


def run_serially(programs: Sequence[Program], folder: Path) -> Run:
    """Run programs in a new folder, with a plain loop in place of each map."""
    items = _prepare(programs, folder)
    command = [sys.executable, "-I", "-S", "job.py", "plan.z", "serially"]
    if items:
        command = ["sh", "-c", f'for item; do (set -- "$item"; {COMMAND}); done', "_", *items]
    before = scan(folder)
    done = subprocess.run(
        command, cwd=folder, input=b"", stdout=subprocess.PIPE, timeout=PATIENCE_S, check=True
    )
    return Run(_observations(done.stdout.decode(errors="replace")), before, scan(folder))


def run_on_grid(programs: Sequence[Program], folder: Path, peer: Peer) -> Run:
    """Submit programs as one job from a new folder, and wait for its end."""
    items, style = _prepare(programs, folder), programs[0].style
    sent = ["steps" if items else "plan.z", *["ballast"] * (style.weight == "heavy")]
    sent += signals.RUNNERS if style.has_signals else ()
    sent += [path for program in programs for path in _sent(program)]
    words = [word for path in sent for word in ("--file", path)]
    if items:
        words += ["--tag", style.tags[0]] if style.tags[0] else []
        words += ["--each", "p*/item?"] if style.kind == "each" else ["--array", f"1-{len(items)}"]
        words += ["--", "sh", "-c", COMMAND, "_", "{}"]
    else:
        words += ["job.py", "plan.z", "in-parallel"]
    before = scan(folder)
    peer.folder = folder
    # The timeout only ends a hang, which then counts as a failed job.
    done = peer("submit", "--timeout", f"{PATIENCE_S - 30:.0f}s", *words)
    return Run(_observations(done.out), before, scan(folder), done.status, done.said)


def _sent(program: Program) -> list[str]:
    """Return the paths that a program needs for `--file`. An item's folder is sent as the item."""
    root, paths = (
        f"p{program.seed}",
        [path for path, file in program.inputs.items() if file.is_sent],
    )
    if program.style.kind == "each":
        return [path for path in paths if not path.startswith(f"{root}/item")]
    return [root, *(path for path in paths if not path.startswith(f"{root}/"))]


def _prepare(programs: Sequence[Program], folder: Path) -> list[str]:
    """Create the user's folder. Return the items of a batch job, or [] for a script."""
    style = programs[0].style
    for program in programs:
        for path, file in program.inputs.items():
            word = f"old-{path}".replace("/", "-").removesuffix(".dat")
            create(folder / path, interpreter.content(word, file.size))
            os.chmod(folder / path, file.mode)
            os.utime(folder / path, (file.mtime_s, file.mtime_s))
    for number in range(BALLAST_FILES if style.weight == "heavy" else 0):
        create(folder / f"ballast/{number}", interpreter.content(number, BALLAST_FILE_BYTES))
    for name in signals.RUNNERS if style.has_signals else ():
        create(folder / name, Path(__file__).with_name(name).read_bytes())
    if style.kind == "script":
        stages = [
            [task for program in programs for task in program.stages[stage]]
            for stage in range(len(STAGES))
        ]
        create(folder / "plan.z", zlib.compress(json.dumps([stages, style.tags]).encode()))
        create(folder / "job.py", Path(interpreter.__file__).read_bytes())
        return []
    items: list[str] = []
    for program in programs:
        for number, task in enumerate(program.stages[FIRST_MAP]):
            item = f"p{program.seed}/item{number}" if style.kind == "each" else f"{len(items) + 1}"
            script = interpreter.shell_script(task).encode()
            create(folder / f"steps/{item}.gz", gzip.compress(script, mtime=0))
            items.append(item)
    return items


def create(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def _observations(output: str) -> dict[str, str]:
    _, *parts = re.split(r"^@@ (\S+)$", output, flags=re.MULTILINE)
    return {key: text.strip() for key, text in zip(parts[::2], parts[1::2], strict=True)}


def scan(folder: Path | str, prefix: str = "") -> dict[str, Entry]:
    """Return everything below a folder, by relative path."""
    found = {}
    with os.scandir(folder) as entries:
        for entry in entries:
            name, status = prefix + entry.name, entry.stat(follow_symlinks=False)
            mode = stat.S_IMODE(status.st_mode)
            if entry.is_symlink():
                found[name] = Entry("link", os.fsencode(os.readlink(entry)))
            elif entry.is_dir():
                found[name] = Entry("folder", mode=mode)
                found |= scan(entry.path, f"{name}/")
            else:
                with open(entry, "rb") as file:
                    found[name] = Entry(
                        "file", file.read(), mode, interpreter.explicit_time(status)
                    )
    return found
