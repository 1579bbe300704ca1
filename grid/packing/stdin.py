"""Decides whether a Python job reads its stdin, and must therefore be sent a pipe's content.

Taking the pipe from a job that doesn't read it would end a loop such as `while read`, or wait for
ever. Leaving it is the safer mistake, because a job that then reads it fails (see
`grid.worker.child.unread_stdin`). Of an imported module, we therefore count only what may run: not
its block for `__main__`, and no function or class whose name the job's code never uses.
Nor do we count `default=sys.stdin` for an option that was given.

A command with items gets no pipe unasked. Its shell code is examined only to refuse the job.
"""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Sequence
from itertools import filterfalse, pairwise
from pathlib import Path

from grid.packing import imports
from grid.packing.own_code.runnable import Runnable

READS = re.compile(
    r"""(?x) \"{3}[\s\S]*?\"{3} | (
    \bsys\.(?:stdin|__stdin__)\b(?!\.isatty|\.encoding) | \bfrom[ ]sys[ ]import\b.*\bstdin\b
    | (?<![\w.])(?<!def[ ])input\( | \bfileinput\b | /dev/stdin | \bget_\w+_stream\(.stdin
    | (?:(?<![\w.])open|\bos\.fdopen|\bos\.read)\(0[,)] )"""
)
"""Matches a docstring, or in group 1 the code that reads stdin."""
USED_NAME = re.compile(r"(?<!def )(?<!class )\b(?!(?<!\.)main\()\w+")
"""Matches a name where it isn't defined. A bare `main()` is the caller's own function."""
READS_DASH = re.compile(r"\bFileType\b|\bclick\.(File|open_file)\b")
"""Matches code that treats the argument "-" as stdin."""
SHELL_READS = re.compile(
    r"""(?xms) (?! .*? (?: << | \|\s*(?:while|read|[{(]) | (?:\bdone|\bexec|[})])[ \t]*< ) )
    .*? ^(?: (?:while[ ]+)?(?:IFS=\S*[ ]+)?read\b(?![^\n]*(?:<|[ ]-\w*[ut])) | \w+="?\$\(cat\) )"""
)
"""Matches shell code that certainly reads its stdin. An unindented line uses `read` or `$(cat)`,
and no loop or group has another input.
"""


def is_read(script: Path, module: Runnable | None, arguments: Sequence[str]) -> bool:
    """Return whether the job reads its stdin. Raises PackError or OSError."""
    given = [word.partition("=")[0] for word in arguments if word.startswith("-")]
    # A file that is no option's value is taken for the operand that has `nargs="?"`.
    for previous, word in pairwise(["", *arguments]):
        if os.path.isfile(word) and not previous.startswith("-") and not script.samefile(word):
            given.append("?")

    def reads(code: str) -> bool:
        for word in given:
            code = re.sub(rf"('{re.escape(word)}'.*default=)sys\.stdin", r"\1", code)
        return any(READS.findall(code)) or ("-" in arguments and bool(READS_DASH.search(code)))

    if "/dev/stdin" in " ".join(arguments):
        return True
    if module and module.is_installed:
        return "-" in arguments
    # The script's own path comes first.
    _, *paths = imports.of_script(script, module).imported
    texts = [ast.unparse(imports.parse(script)[1])]
    readers = [""] if reads(texts[0]) else []
    for path in paths:
        text = path.read_text("utf-8", "replace")
        # Few modules mention stdin, and only those are worth parsing.
        if not reads(text):
            texts.append(text)
            continue
        for statement in filterfalse(_is_main_block, imports.parse(path)[1].body):
            texts.append(ast.unparse(statement))
            if reads(texts[-1]):
                readers.append(getattr(statement, "name", ""))
    # Code outside any function or class has the empty name, and always runs.
    return not {"", *USED_NAME.findall("\n".join(texts))}.isdisjoint(readers)


def _is_main_block(node: ast.AST) -> bool:
    """Return True for `if __name__ == "__main__"`, which an imported module doesn't run."""
    match node:
        case ast.If(test=ast.Compare(left=ast.Name(id="__name__"), ops=[ast.Eq()])):
            return True
    return False
