"""Answers a few Git commands about the user's repository, in a job that has no `.git`.

It answers only in a folder that belonged to that repository, and only if it knows every word of the
command. In all other cases the real Git runs. That fails there for lack of a repository, and works
as usual in one that the job has made.

Tools take the success of `rev-parse --git-dir`, `--show-toplevel`, `--is-inside-work-tree` or a
plain `status` for proof of a whole repository, so those commands must keep failing.

This file runs under `python -I -S` with the job's Python, and imports only the standard library.
Its first argument is the folder with `record.json`, which `installation.py` has written.
"""

from __future__ import annotations

import json
import os
import re
import sys
import zlib
from fnmatch import fnmatchcase
from pathlib import Path
from types import SimpleNamespace
from typing import Final, NoReturn

NO_ANSWER: Final = 99
"""The exit status that makes `launcher.sh` run the real Git."""
HEAD_NAMES: Final = "HEAD", "@", "HEAD^0", "HEAD^{commit}"
DIGITS_MIN: Final = 4
"""Git prints no shorter hash."""
ALIASES: Final = {"-q": "--quiet", "-s": "--short", "--staged": "--cached"}
REDIRECTING: Final = "GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"
"""With any of these variables, a command is about another repository or index."""


class Unknown(Exception):
    """The record has no answer to the command."""


def require(condition: object) -> None:
    if not condition:
        raise Unknown


def die(message: str) -> NoReturn:
    """Fail as Git does."""
    print(f"fatal: {message}", file=sys.stderr)
    sys.exit(128)


class Question:
    """A command about the user's repository. Each subcommand has a method, which prints the answer.

    The methods raise Unknown before they print anything.
    """

    def __init__(self, record: SimpleNamespace, folder: Path, words: list[str]) -> None:
        """`folder` is where the command runs, and `words` follow the subcommand."""
        self.record = record
        self.copy, self.prefix = locate(record, folder)
        self.words = words
        self.options: dict[str, str] = {}
        self.names_head = False
        remaining = iter(words)
        for word in remaining:
            name, _, value = ALIASES.get(word, word).partition("=")
            if word in HEAD_NAMES and not self.names_head:
                self.names_head = True
            elif word == "--match":
                self.options[word] = next(remaining, "")
            elif word.startswith("-u"):
                self.options["--untracked-files"] = word[2:]
            elif word != "--":
                self.options[name] = value

    def allow(self, options: str) -> None:
        """Raise Unknown if the command has any word besides HEAD and these options."""
        require(self.options.keys() <= {*options.split()})

    def mark(self, path: str) -> None:
        """Note that a task has asked. The script's own answers reach tasks only as their inputs."""
        if not self.copy.name.startswith("driver-"):
            Path(path).touch()

    def commit(self) -> str:
        self.mark(self.record.head_mark)
        require(self.record.commit)
        return str(self.record.commit)

    def branch_name(self) -> str:
        """Return the branch without "refs/heads/", or "" if HEAD is detached."""
        self.mark(self.record.head_mark)
        return str(self.record.branch).removeprefix("refs/heads/")

    def changes(self) -> list[str]:
        self.mark(self.record.changes_mark)
        require(self.record.changes is not None)
        # The record doesn't tell a submodule from a file.
        require(not (self.record.nested and "--ignore-submodules" in self.options))
        return list(self.record.changes)

    def abbreviated(self, option: str) -> str:
        """Return the commit with as many digits as an option asks for."""
        digits = self.options.get(option) or len(self.record.short)
        return self.commit()[: max(int(digits), DIGITS_MIN)]

    def rev_parse(self) -> None:
        require(self.names_head and "--" not in self.words)
        commit = self.commit()
        if "--abbrev-ref" in self.options or "--symbolic-full-name" in self.options:
            self.allow("--verify --quiet --abbrev-ref --symbolic-full-name")
            require(self.words[-1] in ("HEAD", "@"))
            name = self.branch_name() if "--abbrev-ref" in self.options else self.record.branch
            print(name or "HEAD")
        else:
            self.allow("--verify --quiet --short")
            print(self.abbreviated("--short") if "--short" in self.options else commit)

    def branch(self) -> None:
        require(self.words == ["--show-current"])
        if name := self.branch_name():
            print(name)

    def symbolic_ref(self) -> None:
        self.allow("--quiet --short")
        require("HEAD" in self.words)
        if name := self.branch_name():
            print(name if "--short" in self.options else self.record.branch)
        elif "--quiet" in self.options:
            sys.exit(1)
        else:
            die("ref HEAD is not a symbolic ref")

    def describe(self) -> None:
        # Git takes several patterns as alternatives, and has an empty mark for `--dirty=`.
        require(" ".join(self.words).count("--match") < 2 and "--dirty=" not in self.words)
        self.allow("--tags --always --long --abbrev --dirty --broken --exact-match --match")
        options = self.options
        is_unabbreviated = options.get("--abbrev") == "0"
        digits = self.commit() if is_unabbreviated else self.abbreviated("--abbrev")
        text = self.record.tags_description if "--tags" in options else self.record.description
        require(text)
        # The text is like "v1.0-3-g1a2b3c4", or is the bare hash if there is no tag.
        name, _, distance = text.rpartition("-")[0].rpartition("-")
        # The nearest of all tags is also the nearest that matches. No other tag is known.
        require(not name or fnmatchcase(name, options.get("--match", "*")))
        suffix = ""
        if "--dirty" in options or "--broken" in options:
            require(not self.names_head)
            if self.changes() and self.record.is_dirty:
                suffix = options.get("--dirty") or "-dirty"
        if "--exact-match" in options and distance != "0":
            die(f"no tag exactly matches '{self.commit()}'")
        if not name:
            if "--always" not in options:
                die("No names found, cannot describe anything.")
            name = digits
        elif not is_unabbreviated and (distance != "0" or "--long" in options):
            name += f"-{distance}-g{digits}"
        print(name + suffix)

    def status(self) -> None:
        self.allow("--porcelain --short --untracked-files --ignore-submodules")
        options = self.options
        is_porcelain = options.get("--porcelain") in ("", "v1", "1")
        require(is_porcelain != ("--short" in options) and not self.names_head)
        default = "normal" if self.record.shows_untracked else "no"
        for line in self.changes():
            code, names = line[:2], line[3:]
            if "?" in code and options.get("--untracked-files", default) == "no":
                continue
            if not is_porcelain:
                names = re.sub(r'(^"?| -> "?)((?:(?! -> ).)+)', self.relative, names)
            elif code != "??":
                # The short format has letters of its own for changes within a submodule.
                code = re.sub("[m?]", "M", code)
            print(code, names)

    def relative(self, match: re.Match[str]) -> str:
        """Return a matched path from the repository's top as a path from the current folder."""
        before, path = match.groups()
        slash = "/" if path.endswith("/") else ""
        return before + os.path.relpath(f"/{path}", f"/{self.prefix}") + slash

    def diff(self) -> None:
        self.allow("--quiet --exit-code --cached --no-ext-diff --ignore-submodules")
        # Without `--quiet`, Git prints the contents.
        require("--quiet" in self.options and (self.record.commit or not self.names_head))
        # The first letter compares the index with HEAD, and the second the file with the index.
        if "--cached" in self.options:
            letters = [line[0] for line in self.changes()]
        else:
            start = 0 if self.names_head else 1
            letters = [line[start:2] for line in self.changes()]
        sys.exit(1 if "".join(letters).strip(" ?") else 0)

    def diff_index(self) -> None:
        require(self.names_head)
        self.diff()

    def diff_files(self) -> None:
        require(not self.names_head and "--cached" not in self.options)
        self.diff()

    def update_index(self) -> None:
        """Accept the command that usually precedes `diff-index`. There is nothing to refresh."""
        self.allow("--quiet --refresh --ignore-submodules")
        require(self.options.keys() >= {"--quiet", "--refresh"})


ANSWERS: Final = {
    "rev-parse": Question.rev_parse,
    "branch": Question.branch,
    "symbolic-ref": Question.symbolic_ref,
    "describe": Question.describe,
    "status": Question.status,
    "diff": Question.diff,
    "diff-index": Question.diff_index,
    "diff-files": Question.diff_files,
    "update-index": Question.update_index,
}
"""`launcher.sh` lists these subcommands too."""


def copy_around(record: SimpleNamespace, folder: Path) -> Path:
    """Return the top of the copy of the job's files that contains a folder. Raises Unknown."""
    # Tasks from a shell run in a mirror of its folder, which only this variable leads to.
    shell_folder = os.environ.get(record.shell_variable, "")
    mirror = shell_folder and Path(shell_folder.removesuffix(record.cwd)).resolve()
    for each in (folder, *folder.parents):
        # The job has made a repository here, with a working tree or without one.
        require(not os.path.lexists(each / ".git") and not os.path.exists(each / "refs/heads"))
        if each == mirror or (str(each.parent) in record.copies and each.name[0] != "."):
            return each
    raise Unknown


def locate(record: SimpleNamespace, folder: Path) -> tuple[Path, str]:
    """Return a folder's copy of the job's files, and its path from the repository's top.

    Raises Unknown if the folder belongs to another repository, or to none.
    """
    copy = copy_around(record, folder)
    path = Path(os.path.relpath(folder, copy / record.folder))
    for each in (path, *path.parents):
        require(zlib.crc32(bytes(each)) not in record.nested)
    prefix = os.path.normpath(record.prefix / path)
    require(prefix.partition("/")[0] != "..")
    return copy, prefix


def answer(record: SimpleNamespace, words: list[str]) -> None:
    """Answer the command `git WORDS`. Raises Unknown, OSError or ValueError."""
    require(not any(name in os.environ for name in REDIRECTING))
    folder = Path()
    while True:
        match words:
            case ["-C", path, *words]:
                folder /= path
            case ["-c", setting, *words]:
                require(not re.match(r"(?i)core\.abbrev|status\.", setting))
            case ["--no-pager" | "-P" | "--no-optional-locks", *words]:
                pass
            case [name, *words] if name in ANSWERS and folder.is_dir():
                return ANSWERS[name](Question(record, folder.resolve(), words))
            case _:
                raise Unknown


def main(own_folder: str, *words: str) -> None:
    record = SimpleNamespace(**json.loads(Path(own_folder, "record.json").read_bytes()))
    try:
        answer(record, [*words])
    except (Unknown, OSError, ValueError):
        sys.exit(NO_ANSWER)


if __name__ == "__main__":
    main(*sys.argv[1:])
