"""Finds the paths that a command reads, from its words and from the shell code that it runs.

Nothing is executed, so the result is an estimate. It can get a job refused (see `hidden_paths.py`),
and therefore leaves a path out when in doubt. Each operand counts as read, except:

- in comments, here-documents and assignments, and after `echo` and the like;
- what is written: the target of `>`, of `cp` or of an option such as `--output`;
- the pattern of `grep`, and the script of `sed` and `awk`;
- what the command has written or removed before, or lies in a folder that it creates.

Variables have the value that was last assigned above. Whatever is known only at run time becomes
`*`, and a path that begins with it is dropped. For example, this script reads /data/logs/*.log:

    LOGS=/data/logs
    mkdir -p ~/out
    grep -c /api "$LOGS/$(date +%F).log" > ~/out/count
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from itertools import dropwhile, pairwise
from pathlib import Path
from typing import Final

from grid.packing import downloads
from grid.packing.auto_files import TEXT_BYTES_MAX
from grid.packing.commands import programs, shells
from grid.packing.tarball import first_bytes
from grid.packing.terms import OrderedSet, Variables, Words

_SUBSTITUTION: Final = r"\$\((?:[^()]|\((?:[^()]|\([^()]*+\))*+\))*+\)|`[^`]*+`"
TOKEN: Final = re.compile(
    rf"""\#.*|[;|()\n]|&(?!>)|(?:\d*+([<>&]*[<>][|&]?)[ \t]*)?"""
    rf"""((?:{_SUBSTITUTION}|\$\{{[^{{}}]*+\}}"""
    rf"""|'[^']*+'|"(?:{_SUBSTITUTION}|\\.|[^"\\])*+"|\\.|[^\s;&|<>()'"\\])++)"""
)
"""Matches a word (group 2) with its redirection (group 1), or else what ends a command."""
PART: Final = re.compile(
    rf"""'(?P<quoted>[^']*)'|\\(?P<escaped>.)|"|(?P<code>{_SUBSTITUTION})"""
    r"|\$(?P<name>\d|\w+|[@*])|\$\{(?P<braced>\w+)(?::?[-=](?P<default>[^{}]*)|:?\?[^{}]*)?\}"
    r"|\$?\{[^{}]+\}"
)
"""Matches a part of a word that the shell replaces."""
HERE_DOCUMENT: Final = re.compile(r"""(?m)(?<!<)<<-?[ \t]*['"\\]?(\w+)['"]?(.*\n)(?s:.*?)^\t*\1$""")
"""Matches a here-document. Group 2 is the rest of the command's line."""
PREFIX: Final = re.compile(
    r"[!{]|if|then|elif|else|while|until|do|export|local|readonly|declare|time|exec|command|nohup"
    r"|nice|srun|timeout|(/usr/bin/)?env|-.*|\d+\w?|\w+\+?=(?s:.*)"
)
"""Matches the words that may stand before a program's name."""
READS_NOTHING: Final = re.compile(
    r"echo|printf|basename|dirname|case|rmdir|mktemp|trap|alias|tr|df|chmod|ssh|module"
)
"""Matches the programs that read no operand."""
NO_INPUT_OPTION: Final = re.compile(
    r"-[oO]|of|==?|!=|-i?(name|path)"
    r"|--?(out|dest|save|prefix|target|te?mp|exclude|ignore|log-?(file|dir))[\w-]*"
)
"""Matches the options whose value is written or only compared."""
OWN_FOLDER: Final = re.compile(r"[^.]*dirname[^.]*\$\{?(0|BASH_SOURCE)[^.]*")
"""Matches a substitution that gives the script's folder, such as `$(dirname "$0")`."""
CHARS_MAX: Final = 300_000
"""No further command is examined after this much text, which takes about a second."""
WORD_CHARS_MAX: Final = 1 << 16
"""A word is cut to this length, because lines such as A=$A$A double a value."""
DEPTH_MAX: Final = 4
"""Scripts and substitutions are followed to this depth, because a script may start itself."""


def read_by(commands: Iterable[tuple[Words, str]], env: Variables) -> dict[str, bool]:
    """Map each normalized path or pattern that the commands read to whether shell code needs it.

    Each command comes with the folder in which it starts. That and the relative results are seen
    from the job's folder. `env` has the job's own variables.
    """
    shell = _Shell(env)
    for words, folder in commands:
        shell.folder = folder
        shell.run(words, depth=0)
        if shell.chars > CHARS_MAX:
            break
    return {path: shell.reads[path] for path in shell.reads if not _is_among(path, shell.created)}


class _Shell:
    """Goes through commands as a shell would, and notes the paths that they use."""

    def __init__(self, env: Variables) -> None:
        self.reads: dict[str, bool] = {}
        self.created: OrderedSet = {}
        self.folder = "."
        """The shell's working folder, or `*` if it is unknown."""
        self.chars = 0
        self._has_run_code = False
        self._has_run_program = False
        self._outputs = downloads.recorded()
        self._written: OrderedSet = {}
        self._variables = {"HOME": "~", "USER": os.environ.get("USER", "*"), **env}
        self._variables |= {"PWD": ".", "SLURM_SUBMIT_DIR": ".", "SLURM_ARRAY_TASK_ID": "*"}

    def _script(self, text: str, depth: int) -> None:
        """Go through shell code. A subshell's change of folder ends with it."""
        self._has_run_code = True
        code = HERE_DOCUMENT.sub(r"\2", text.replace("\r\n", "\n").replace("\\\n", ""))
        words: Words = []
        outer_folders = []
        for token in TOKEN.finditer(f"{code}\n") if depth <= DEPTH_MAX else ():
            redirection, raw_word = token.groups("")
            word = PART.sub(lambda part: self._value(part, depth), raw_word)[:WORD_CHARS_MAX]
            if ">" in redirection:
                self._written[self._path(word)] = None
            elif redirection == "<":
                self._read(word)
            elif not raw_word:
                self.run(words, depth)
                words = []
            elif not redirection:
                words.append(word)
            if token[0] == "(":
                outer_folders.append(self.folder)
            elif token[0] == ")" and outer_folders:
                self.folder = outer_folders.pop()

    def _value(self, part: re.Match[str], depth: int) -> str:
        """Return the text that replaces a match of `PART`."""
        if code := part["code"]:
            if OWN_FOLDER.fullmatch(code):
                return os.path.dirname(self._variables.get("0", "*/")) or "."
            self._script(f"({code[:-1].lstrip('`$').removeprefix('(')})", depth + 1)
        if name := part["name"] or part["braced"]:
            default = PART.sub(lambda inner: self._value(inner, depth), part["default"] or "*")
            return self._variables.get(name, default)
        return "*" if part[0][0] in "$`{" else part["quoted"] or part["escaped"] or ""

    def run(self, words: Words, depth: int) -> None:
        """Go through a simple command, whose words have been expanded."""
        self.chars += sum(map(len, words))
        command = [*dropwhile(PREFIX.fullmatch, words)]
        for word in words[: len(words) - len(command)]:
            name, equals, value = word.partition("=")
            if equals:
                self._variables[name] = value
        if not command:
            return
        program, *arguments = command
        name = os.path.basename(program)
        operands = [word for word in arguments if not word.startswith("-")]
        # Scripts come first, since they may only write to a path among their arguments.
        self._follow(command, operands, depth)
        if name in ("for", "read"):
            self._variables |= dict.fromkeys(operands[:1], "*")
        if name == "mkdir":
            self.created |= dict.fromkeys(map(self._path, operands))
        elif name in ("tee", "touch", "rm"):
            self._written |= dict.fromkeys(map(self._path, operands))
        elif name in ("cd", "pushd", "popd"):
            self.folder = self._path([*operands, "*"][0])
            # Entering the home folder or one above reads nothing yet.
            homes = Path.home(), Path.home().resolve()
            if not any(home.is_relative_to(self.folder) for home in homes):
                self._read(".")
        elif not READS_NOTHING.fullmatch(name):
            # The job's own program is checked on each machine, and `*` marks a pattern of `case`.
            if depth and "/" in program and "*" not in program:
                self._read(program)
            self._operands(command, _no_inputs(name, arguments, operands))
            self._has_run_program |= name not in ("[", "[[", "test", "set", "for")

    def _operands(self, command: Words, no_inputs: Words) -> None:
        for previous, word in pairwise(command):
            pair = re.fullmatch(r"([\w.-]+)=(.*)", word)
            option, value = pair.groups() if pair else (previous, word)
            if word in no_inputs or NO_INPUT_OPTION.fullmatch(option):
                self._written[self._path(value)] = None
            else:
                self._read(value)

    def _follow(self, command: Words, operands: Words, depth: int) -> None:
        """Go through the shell code that a command runs, from its words or from a file."""
        folder = self.folder
        is_sourced = command[0] in ("source", ".")
        if inline := shells.scripts(command):
            *_, text = inline
            arguments = [*dropwhile(lambda word: word != text, command)][1:]
        else:
            has_shell = is_sourced or programs.SHELL.fullmatch(os.path.basename(command[0]))
            arguments = operands if has_shell and operands else command
            file = self._path(arguments[0])
            if os.path.isabs(file):
                return
            if not (has_shell or programs.is_shell_script(programs.program_of([file]))):
                return
            text = os.fsdecode(first_bytes(file, TEXT_BYTES_MAX))
        outer_variables = self._variables
        self._variables = outer_variables | {str(n): word for n, word in enumerate(arguments)}
        self._script(text, depth + 1)
        if not is_sourced:
            self._variables, self.folder = outer_variables, folder

    def _read(self, word: str) -> None:
        path = self._path(word)
        if path != "*" and not _is_among(path, self._written):
            # As in `train; ls -l model.pt`, an earlier program probably writes that file again.
            may_be_output = self._has_run_program and not os.path.isabs(path)
            is_output = may_be_output and downloads.key_of(path) in self._outputs
            self.reads[path] = self.reads.get(path) or (self._has_run_code and not is_output)

    def _path(self, word: str) -> str:
        path = os.path.join(self.folder, os.path.expanduser(word.replace("\0", "")))
        is_unknown = word.startswith("*/") or path.startswith("*") or word in ("", "*")
        return "*" if is_unknown else os.path.normpath(path)


def _no_inputs(program: str, arguments: Words, operands: Words) -> Words:
    """Return the arguments that a well-known program writes, or that are no paths."""
    if program in ("cp", "mv", "ln", "rsync", "install"):
        return operands[-1:]
    if program in ("grep", "egrep", "sed", "awk", "zip") and "-f" not in arguments:
        return operands[:1]
    creates_archive = program == "tar" and re.match(r"-?\w*c\w*f ", " ".join(arguments))
    return arguments[1:2] if creates_archive else []


def _is_among(path: str, written: OrderedSet) -> bool:
    """Return whether `path`, or a folder above it, is among the paths that are written."""
    return any(str(each) in written for each in (path, *Path(path).parents[:-1]))
