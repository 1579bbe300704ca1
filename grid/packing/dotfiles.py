"""Decides which of a project's dotfiles a job with `--as-is` gets, and which it withholds.

Many tools read their settings from a dotfile, and silently use their defaults without it. Dotfiles
are also where people keep passwords, and all members of the grid can read what is sent. Each
dotfile is therefore in one of three groups:

- It is *sent* if Git tracks it, it is among the well-known `SETTINGS`, it has no Git filter, and
  nothing shows that it holds a credential. A filter is how git-crypt and its like encrypt a file in
  the repository while it is readable in the working folder.
- It is *withheld* if it may hold secrets. The user is told, but not encouraged to send it. This
  group includes a file that Git ignores, unless it is well known, since secrets are kept out of
  Git so.
- Any other stays here in silence. A job that opens it fails, and the user is asked then.
"""

from __future__ import annotations

import enum
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from grid.ipc.phrases import command, first_few, series
from grid.packing.credentials import Gate

TOOLS: Final = (
    *("bandit", "clang-format", "clang-tidy", "codespell", "coverage", "djlint", "djlint_rules"),
    *("editorconfig", "fixit", "flake8", "git", "importlinter", "isort", "mdformat", "mypy"),
    *("pep8", "project-root", "prospector", "pycodestyle", "pydocstyle", "pylint", "pymarkdown"),
    *("pytest", "rstcheck", "ruff", "sqlfluff", "style.yapf", "yamllint", "yapf"),
    # These are empty files that mark a folder.
    *("here", "nojekyll", "nomedia"),
)
SETTINGS: Final = re.compile(
    rf"\.({'|'.join(map(re.escape, TOOLS))})(rc|ignore)?(\.(cfg|ini|json|toml|ya?ml))?"
)
"""Matches the names of the well-known files of settings, such as .flake8, .pylintrc and
.isort.cfg. None of them is meant for secrets.
"""
UNREAD: Final = re.compile(
    r"(^|/)\.(git(hub|lab[^/]*|attributes|modules|keep|-blame[^/]*)?|hg[^/]*|svn|jj|mailmap|keep"
    r"|idea|vscode|devcontainer|DS_Store|_[^/]*|[^/]*\.sw[op]|nfs\w+|ipynb_checkpoints|grid-[^/]*"
    r"|circleci|travis\.yml|readthedocs\.ya?ml|pre-commit-[^/]*|codecov\.ya?ml|dockerignore"
    r"|python-version|venv|[nt]ox|[^/]*cache|coverage(\.[^/]*)?|hypothesis|snakemake)(/|\Z)"
)
"""Matches the paths that belong to version control, editors, CI services, environments and caches.
A job's program doesn't read those.
"""
NAMES_MAX: Final = 8
"""The line names this many files of each group."""


class InGit(enum.Enum):
    """The ways in which Git treats a file. Outside a repository, all files are untracked."""

    TRACKED = enum.auto()
    UNTRACKED = enum.auto()
    IGNORED = enum.auto()
    FILTERED = enum.auto()


def choose(dotfiles: Mapping[Path, InGit], room: int) -> tuple[list[str], list[str], str]:
    """Return the sent and the withheld dotfiles, and a line for the user or "".

    The sent ones fit into `room` bytes.
    """
    sent: list[str] = []
    withheld: list[str] = []
    # The line below names these files, so the job's own gate must not record them too.
    gate = Gate()
    # Files near the project's root come first, because they apply to most of it.
    for path in sorted(dotfiles, key=lambda path: (len(path.parts), path)):
        in_git = dotfiles[path]
        is_well_known = bool(SETTINGS.fullmatch(path.name))
        is_hidden_from_git = in_git is InGit.IGNORED and not is_well_known
        size = path.stat().st_size
        if in_git is InGit.FILTERED or is_hidden_from_git or not gate.admits(str(path)):
            withheld.append(str(path))
        elif in_git is InGit.TRACKED and is_well_known and not path.is_symlink() and size <= room:
            sent.append(str(path))
            room -= size
    return sent, withheld, as_secrets(withheld) if withheld else ""


def as_secrets(paths: list[str]) -> str:
    """Return the phrase that names these unsent paths without an option to send them."""
    return f"not sent, as they may hold secrets: {first_few([*map(_shown, paths)], NAMES_MAX)}"


def about_withheld(paths: list[str]) -> list[str]:
    """Return the note on the files that a job's gate has withheld, if there are any."""
    remedy = f"If the job needs any, and all members may read them, add {file_options(paths)}"
    return [f"{as_secrets(paths)}. {remedy}"] if paths else []


def names_of(paths: list[str]) -> str:
    """List the first three of these paths, with a slash after each folder."""
    return first_few([_shown(path) + ("/" if os.path.isdir(path) else "") for path in paths], 3)


def file_options(paths: list[str]) -> str:
    """Return the options that send the first of these paths."""
    options = [command("--file", _shown(path)) for path in paths]
    return series([" ".join(options[:NAMES_MAX]), *options[NAMES_MAX:]], most=1)


def _shown(path: str) -> str:
    """Return a relative path, with "?" for each character that would garble the line."""
    return "".join(char if char.isprintable() else "?" for char in os.path.relpath(path))
