"""Tells commands from Python scripts, and works out how a command is started on other machines.

A file is judged by its name and its first line, as the kernel judges it, and never by its text. A
file that nothing marks as another kind of program is a Python script.

A script is started through its interpreter, so it needs no executable bit. The interpreter is then
the program that a machine must have.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from collections.abc import Sequence
from typing import Final, NamedTuple

from grid.api.commands.plan import JOB_PYTHON
from grid.packing import typed_paths
from grid.packing.terms import Words
from grid.platform.executables import COMPILED, platform_of

PYTHON_SUFFIXES: Final = (".py", ".pyw", ".ipynb")
SLURM_SUFFIXES: Final = (".sbatch", ".slurm", ".job")
SHELL_SUFFIXES: Final = (".sh", ".bash", *SLURM_SUFFIXES)
DEFAULT_SHELL: Final = "bash"
"""The interpreter of a shell script without a `#!` line. Such scripts often use bash's syntax."""
SHELL: Final = re.compile(
    r"(r?(ba|z|(m|l|o|lo|pd)?k)|a|da|hu|po|ya|fi|(t|bsd-)?c)?sh([-.]?\d[\d.]*)?([-.]static)?"
)
"""Matches the names of shells, also with a version, as in `ksh93` and `bash-5.2`."""
RUNS_PYTHON: Final = re.compile(r".*python.*|pypy.*|uvx?|pipx|pip-run|hatch|pdm|grid")
"""Matches the names of programs that mark a file as Python if they appear in its `#!` line."""
LINE_BYTES_MAX: Final = 4096
"""This much of a file's first line is read. Linux itself reads 256 bytes."""


class Program(NamedTuple):
    """A command, with what it takes to start it."""

    words: Words
    """The program, or the script, and its arguments."""
    interpreter: Sequence[str] = ()
    """The words that precede `words` when the command is started."""
    file: str = ""
    """The path of the program or script, if it is sent with the job."""
    required: Sequence[str] = ()
    """The programs that a machine must have, as names on PATH or as absolute paths. A compiled
    program that is sent requires a kind of machine instead (see `grid.platform.executables`).
    """
    is_unbuilt: bool = False
    """True if the program is missing, and an earlier job is expected to write it."""

    @property
    def is_python(self) -> bool:
        """True for a Python script, which runs with the job's Python and packages."""
        return JOB_PYTHON in self.interpreter[:1]


def is_python_script(path: str) -> bool:
    """Return whether the file at `path` is to be read as Python."""
    if path.endswith(PYTHON_SUFFIXES):
        return True
    line = first_line(path)
    if interpreter := _shebang(line):
        return any(RUNS_PYTHON.fullmatch(os.path.basename(word)) for word in interpreter)
    return not line.startswith(COMPILED) and not path.endswith(SHELL_SUFFIXES)


def is_shell_script(program: Program) -> bool:
    return any(SHELL.fullmatch(os.path.basename(word)) for word in program.interpreter)


def is_marked(path: str) -> bool:
    """Return whether a file's name or first line says that it is a program or a script."""
    return path.endswith((*PYTHON_SUFFIXES, *SHELL_SUFFIXES)) or first_line(path).startswith(
        (b"#!", *COMPILED)
    )


def program_of(words: Words) -> Program:
    """Return the way to start the command that consists of `words`.

    typed            `interpreter`   `file` is sent   `required`
    gzip a.txt       none            no               gzip
    python fit.py    JOB_PYTHON      yes              nothing
    ./sim            none            yes              the platform that it is compiled for
    job.sh           its #! line     yes              that interpreter
    """
    executable, *arguments = words
    # `python [-u] FILE` runs with the job's Python, and not with the one on a machine's PATH.
    if executable in ("python", "python3"):
        flags = [word for word in arguments[:1] if word in ("-u", "-O", "-OO", "-B")]
        script, *script_arguments = arguments[len(flags) :] or [""]
        if os.path.isfile(script):
            return _sent(script, script_arguments, [JOB_PYTHON, *flags])
    line = first_line(executable)
    if not os.path.isfile(executable) or _is_installed(executable, line):
        return Program(words, required=[executable])
    if is_python_script(executable):
        return _sent(executable, arguments, [JOB_PYTHON])
    if line.startswith(COMPILED):
        return _sent(executable, arguments, [])._replace(required=[platform_of(line)])
    interpreter = _shebang(line) or [DEFAULT_SHELL]
    # `env` finds the real interpreter, which follows its options and variables.
    operands = [word for word in interpreter[1:] if not word.startswith("-") and "=" not in word]
    required = [
        interpreter[0],
        *(operands[:1] if os.path.basename(interpreter[0]) == "env" else ()),
    ]
    return _sent(executable, arguments, interpreter)._replace(required=required)


def script_at(path: str, arguments: Words) -> Program:
    """Return the way to start a script by its `#!` line, even if that names a Python."""
    return _sent(path, arguments, _shebang(first_line(path)))


def first_line(path: str) -> bytes:
    """Return the first line of a regular file, or b"" if there is no such readable file."""
    if os.path.isfile(path):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            return file.readline(LINE_BYTES_MAX).removeprefix(b"\xef\xbb\xbf")
    return b""


def _sent(path: str, arguments: Words, interpreter: Words) -> Program:
    """Return a program whose file is sent with the job, and is started by its relative path."""
    path = typed_paths.direct(path)
    relative = os.path.relpath(path)
    word = relative if relative.startswith("../") else f"./{relative}"
    return Program([word, *arguments], interpreter, os.path.abspath(path))


def _is_installed(path: str, line: bytes) -> bool:
    """Return whether a path names a program that belongs to this machine, and not to the job."""
    if not os.path.isabs(path) or not os.path.relpath(path).startswith("../"):
        return False
    return line.startswith(COMPILED) or os.path.dirname(path) in os.get_exec_path()


def _shebang(line: bytes) -> Words:
    """Return the words of a `#!` line, or [] for any other line."""
    if not line.startswith(b"#!"):
        return []
    text = os.fsdecode(line[2:])
    try:
        return shlex.split(text)
    except ValueError:
        return text.split()
