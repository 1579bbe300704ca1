"""Refuses a job that would silently run without one of its user's environment variables.

A job doesn't inherit the user's environment, which may hold secrets. It is refused if its own code
certainly reads a variable that is set here, unless the variable

- was given to `--env` or `--without`,
- is set by some of the job's code before that code reads it, or
- describes the machine or the login, and not the job (`grid/ipc/ambient.py`).

The job's own code is its Python script and the modules that this imports (see `environ_uses.py`),
its shell code, and the scripts that this starts. Shell code is searched with patterns, for each of
the few variables that are neither passed nor ambient.
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
from collections.abc import Iterable
from pathlib import Path

from grid.ipc.ambient import is_ambient
from grid.ipc.errors import PackError
from grid.ipc.phrases import command
from grid.packing import imports
from grid.packing.auto_files import text_of
from grid.packing.own_code import runnable
from grid.packing.path_literals import References
from grid.packing.terms import JobOptions, top_level
from grid.packing.without import Without

SCRIPTS_MAX = 256
"""At most this many started scripts are read, because a list of commands may name thousands."""
INERT = re.compile(
    r"""(?xms)
    \\. | (?<![^\s;])\#[^\n]* | '[^']*'
    | <<-?[ ]*['"\\](\w+)['"]?([^\n]*\n).*?^\t*\1$
    | ("(?:\\.|[^"\\])*" | <<-?[ ]*([A-Za-z]\w*)[^\n]*\n.*?^\t*\4$)"""
)
"""Matches what a shell doesn't expand: an escaped character, a comment, single quotes, and a quoted
here-document, of which group 2 is the rest of the first line. Group 3 is text in double quotes or
another here-document, which is expanded, and in which `#` and `'` are ordinary characters.
"""
EMBEDDED = re.compile(
    r"""(?:environ(?:\.get)?|getenv|ENVIRON|\$ENV)[\[({]['"\\]*(\w+)\b(?!['"\\]*[\]}] *=[^=])"""
)
"""Matches a read in code that a shell hands to another language, as with `python -c` or awk."""
FUNCTION = re.compile(r"(?ms)^[ \t]*(function [\w-]+|[\w-]+ *\(\))[ ()\n]*\{([^\n]*\}$|.*?^\s*\})")
"""Matches the definition of a shell function, whose reads happen only when it is called."""
READ = r"""(?x)
    (?<!\\)\$\{?\#?NAME\b | (?:\bprintenv|(?:[\[!&|]|\btest)[ ]+-v)[ ]+"?NAME\b
    | \(\((?:[^()\n]*\W)?NAME\b(?![ ]*=[^=])"""
"""Matches the shell code that reads the variable NAME, or tests whether it is set."""
BRANCH = r"""(?xs)
    (?: [;\n][ \t]*then\b (?:(?!\bif\b|\belse\s+NAME=|\$\{?NAME\b).)*? \bfi\b
      | \bcase[ ]\S+[ ]in\b (?:(?!\*\)\s*NAME=|\$\{?NAME\b).)*? \besac\b
      | (?:&&|\|\|)[ ]*(?:export[ ]+)?NAME=(?![^\n;]*\$\{?NAME\b)[^\n;|&]*(?=[\n;]) )
    (?= .*? \$\{NAME:?[-=+?] )"""
"""Matches shell code that may not run, above a read of NAME that has a default. An assignment in it
doesn't count. Code that reads NAME, or assigns it as a last resort, doesn't match.
"""
ASSIGNMENT = r"""(?xm)
    (?:^|[;&|({)]|\b(?:then|do|else|export|local|declare|typeset|readonly|env|let)\b)
    [ \t]*(?:(?:-\w+|\w+=(?:"[^"]*"|[^\s"])*)[ \t]+)* NAME= (?:"[^"]*"|\$\([^)]*\)|[^\s;])*
    | (?:^|[;&|({]|\b(?:then|do|while)\b)[ \t]*(?:IFS=\S*[ ]+)?
      (?:read|local|unset|mapfile|readarray|getopts)[ ](?:[^\n;<|]*[ ])?NAME\b
    | \b(?:for|foreach|select|setenv|set|printf[ ]-v)[ ]+NAME\b | \(\([ ]*NAME[ ]*=(?!=)"""
"""Matches the shell code that assigns the variable NAME, up to the end of the value."""
STARTED = re.compile(
    r"""(?xm)
    (?: (?<![^\s/;])(?:python[\d.]*|torchrun|(?:uv|poetry|pixi)[ ]run|launch|(?:ba|z|da)?sh|source)
        [ ][^\n;|&<>]*?
      | (?:^|[;&|(]|\b(?:then|do|exec|time|srun\b[^\n;|&]*?)[ ])[ \t]*(?:\.[ ]+|(?=\./)) )
    (?: (?<=[ ])-m[ ]+([\w.]+) | (?:"?\$[^/\n]*/|(?<![\w./-])) ([\w./-]+\.(?:py|sh|bash|env))\b )"""
)
"""Matches shell code that runs or sources a module (group 1) or a script (group 2). A computed
folder, as in `$(dirname $0)/fit.py`, is taken for the working folder.
"""


def check(options: JobOptions, found: imports.Imports, shell_code: Iterable[str] = ()) -> None:
    """Raise PackError if the job reads a variable that is set here, and that it would lack.

    The job runs the Python code that was `found`, and the texts of `shell_code`.
    """
    if not options.get("checks-variables", True):
        return
    modules = [*found.imported.values()]
    texts = _with_started(
        [*shell_code, *(text for module in modules for text in module.shell_code)], modules
    )
    names = []
    for name, value in sorted(os.environ.items()):
        if is_ambient(name, value) or is_settled(name, options):
            continue
        # Each piece of code says True if it reads the variable first, and False if it sets it.
        uses = {_shell_reads_first(text, re.escape(name)) for text in texts if name in text}
        uses |= {name not in each.sets for each in modules if name in each.reads + each.sets}
        if True in uses and False not in uses:
            names.append(name)
    if names:
        raise PackError(
            f"the job reads variables that are set here, but are not passed: {', '.join(names)}",
            f"add {repeated('--env', names)}, or if it is meant to lack them, "
            + repeated("--without", names),
        )


def is_settled(name: str, options: JobOptions) -> bool:
    """Return whether the user has given this variable to `--env` or `--without`."""
    return name in options["env"] or Without(options).has_variable(name)


def repeated(option: str, names: list[str]) -> str:
    return " ".join(command(option, name) for name in names)


def _with_started(shell_code: list[str], modules: list[References]) -> list[str]:
    """Return the expanded parts of `shell_code`, and of the shell scripts that it starts.

    The Python code that it starts is appended to `modules`.
    """
    texts = []
    started: set[tuple[str, str]] = set()
    # The loop also reaches the texts that it appends.
    for text in shell_code:
        code = INERT.sub(r"\2\3", text)
        texts.append("\n$".join([code, *EMBEDDED.findall(text)]))
        for name, path in STARTED.findall(code):
            if (name, path) in started or len(started) >= SCRIPTS_MAX:
                continue
            started.add((name, path))
            # The job itself reports a script that is missing or invalid.
            with contextlib.suppress(PackError, OSError):
                # Other programs have an option -m too, and only local modules are of interest.
                if name and glob.glob(f"{top_level(name)}*"):
                    module = runnable.find(name)
                    modules += imports.of_script(module.script, module).imported.values()
                elif path.endswith(".py"):
                    modules += imports.of_script(Path(path)).imported.values()
                elif not os.path.isabs(path):
                    shell_code.append(text_of(path))
    return texts


def _shell_reads_first(code: str, name: str) -> bool | None:
    """Return True if shell code reads a variable first, False if it assigns it, and else None."""
    code = re.sub(BRANCH.replace("NAME", name), "", code)
    read = re.compile(READ.replace("NAME", name))
    if assignment := re.search(ASSIGNMENT.replace("NAME", name), code):
        return bool(read.search(FUNCTION.sub("", code[: assignment.end()])))
    return True if read.search(code) else None
