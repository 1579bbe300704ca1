"""Records the commit, branch, tags and changes of the user's repository, for a job to ask about.

- Git's failure never stops a submission, and its slowness delays one by `PATIENCE_S` at most. An
  answer that is missing is recorded as unknown, and is never guessed.
- Nothing is written to the repository, not even to its index.
- A changed file's name is withheld if the repository holds the home folder, if `--without` names
  the file, or if it is an untracked file outside the job's folder.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from grid.packing.inputs import holds_home
from grid.packing.repositories import root_of
from grid.packing.submission import Submission
from grid.packing.without import Without
from grid.protocol.checkout import NAMED_CHANGES_MAX, NESTED_MAX, Checkout, Head

PATIENCE_S = 2.0
"""The time for which a submission waits for Git. A local disk lets Git check several hundred
thousand files in that time.
"""
SEARCHED_ENTRIES_MAX: Final = 20_000
"""The search for nested repositories ends after this many files and folders, or some 20 ms."""
WITHHELD: Final = '"(names not sent)"'
"""This takes the place of the names in a line of `git status`."""
GIT: Final = "git --no-optional-locks -c core.fsmonitor= -c core.quotePath -c color.status=never"
"""The start of each command. Its settings make the output plain ASCII, and start no daemon."""
QUESTIONS: Final = (
    "rev-parse --quiet --verify HEAD",
    "rev-parse --quiet --short HEAD",
    "symbolic-ref --quiet HEAD",
    "config --default normal status.showUntrackedFiles",
    "status --short --no-branch --untracked-files=normal",
    "describe --long --always",
    "describe --long --always --tags",
)
NAME: Final = re.compile(r'"(?:\\.|[^"])*"|\S+')
"""Matches a path in a line of `git status`. Git quotes it as in C if it has unusual characters."""


def record(submission: Submission) -> Checkout | None:
    """Return the state of the working folder's repository, or else of the script's.

    Return None if there is none, if Git can't read it, or if `--without` names its `.git`.
    """
    folder, in_tarball = Path.cwd(), submission.cwd
    if not root_of(folder) and not submission.in_place:
        in_tarball = os.path.dirname(submission.script)
        folder = (folder / os.path.relpath(f"/{in_tarball}", f"/{submission.cwd}")).resolve()
    root = root_of(folder)
    is_unwanted = Without(submission.options).covers
    if root is None or is_unwanted(str(root / ".git")):
        return None
    from concurrent.futures import ThreadPoolExecutor  # This import is slow.

    deadline_s = time.monotonic() + PATIENCE_S
    with ThreadPoolExecutor(len(QUESTIONS)) as pool:
        outputs = pool.map(partial(_ask, root), QUESTIONS)
        nested = {*_nested_near(folder, root, deadline_s), *_nested_among(submission, root)}
    commit, short, branch, untracked, status, *descriptions = outputs
    if commit is None or short is None or branch is None or len(nested) > NESTED_MAX:
        return None
    is_personal = holds_home(root)

    def is_private(path: Path, is_tracked: bool) -> bool:
        is_near = is_tracked or path.is_relative_to(folder)
        return is_personal or not is_near or is_unwanted(str(path))

    parts = folder.relative_to(root).parts
    checksums = (zlib.crc32(os.fsencode(os.path.relpath(path, folder))) for path in nested)
    return Checkout(
        head=Head(commit, branch, short, *descriptions),
        changes=None if status is None else _changes(status, root, is_private),
        shows_untracked=untracked not in ("no", "false"),
        folder=in_tarball,
        prefix="/".join("_" if is_personal else part for part in parts),
        nested=tuple(sorted(checksums)),
    )


def _ask(root: Path, question: str) -> str | None:
    """Return Git's output, which is "" if its answer is no. Return None if it fails or is slow."""
    with suppress(OSError, subprocess.TimeoutExpired):
        done = subprocess.run(
            f"{GIT} {question}".split(),
            cwd=root,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PATIENCE_S,
            check=False,
        )
        if done.returncode == 0 or (done.returncode == 1 and "--quiet" in question):
            return done.stdout.decode(errors="replace").rstrip("\n")
    return None


def _changes(status: str, root: Path, is_private: Callable[[Path, bool], bool]) -> tuple[str, ...]:
    """Return the value of `Checkout.changes` for the output of `git status --short`."""
    lines: dict[str, None] = {}
    for line in status.splitlines():
        code = line[:2]
        # A renamed file has two names, with an arrow between them.
        paths = (root / _unquoted(name) for name in NAME.findall(line[3:])[::2])
        if len(lines) >= NAMED_CHANGES_MAX or any(is_private(path, code != "??") for path in paths):
            line = f"{code} {WITHHELD}"
        lines[line] = None
    return tuple(lines)


def _unquoted(name: str) -> str:
    # Git's quoted form is also a valid literal for bytes in Python.
    return os.fsdecode(ast.literal_eval(f"b{name}")) if name.startswith('"') else name


def _nested_among(submission: Submission, root: Path) -> Iterator[str]:
    """Yield the top folders of the other repositories from which files are sent."""
    for folder in dict.fromkeys(map(os.path.dirname, submission.versions)):
        top = root_of(Path(folder))
        if top and root in top.parents:
            yield str(top)


def _nested_near(folder: Path, root: Path, deadline_s: float) -> Iterator[str]:
    """Yield the other repositories below `root`, and the links that lead out of its repository.

    A job has folders from which no file is sent, and must not take them for part of its repository.
    The search is limited, so it begins at the job's own `folder`, and goes breadth first.
    """
    queue = deque(str(each) for each in dict.fromkeys([folder, root]) if not holds_home(each))
    count = 0
    while queue and time.monotonic() < deadline_s:
        with suppress(OSError), os.scandir(queue.popleft()) as entries:
            for entry in entries:
                count += 1
                if count > SEARCHED_ENTRIES_MAX:
                    return
                if entry.name in (".git", ".venv") or not entry.is_dir():
                    continue
                if entry.is_symlink():
                    if root_of(Path(entry).resolve()) != root:
                        yield entry.path
                elif os.path.exists(f"{entry.path}/.git"):
                    yield entry.path
                elif entry.path != str(folder):
                    queue.append(entry.path)
