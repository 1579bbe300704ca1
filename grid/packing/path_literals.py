"""Finds the paths that a Python module mentions, so that those files can be sent with its job.

A script that reads `data/2024.csv` should work on other machines without the user listing that
file. The script can't be run to find out what it reads, so `grid submit` analyses its syntax tree
instead.

Each expression is evaluated to the set of strings that it may produce. Constants, variables,
f-strings and the common functions of `os.path` and `pathlib` are understood. Control flow and
scopes are ignored. A variable may therefore have any value that is assigned to its name anywhere in
the module. Two marker characters appear in the resulting strings:

- `UNKNOWN` replaces a part that can't be evaluated, and matches any characters.
- A leading `ROOTED` marks a path that is absolute only because it was built from `__file__` or the
  working folder. Unlike other absolute paths, such a path is also valid on another machine.

For example, in `/work/job.py`, the expression `Path(__file__).parent / "data" / f"{year}.csv"`
evaluates to `ROOTED + "/work/data/" + UNKNOWN + ".csv"`.

The strings are passed to a `Finder`, which checks them against the disk. An extra file does no
harm, but a missing file breaks the job. Doubtful strings are therefore passed too. If the module
only writes to a path, the path's folder is created on other machines but no file is sent.
"""

from __future__ import annotations

import ast
import math
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial, reduce
from itertools import product
from pathlib import Path
from typing import Protocol, TypeAlias

from grid.packing.terms import OrderedSet

UNKNOWN, ROOTED = "\0", "\1"
ANYWHERE = UNKNOWN * 2
"""A marker for any number of folders, like "**" in a glob pattern."""
VALUES_MAX = 64
"""The maximum number of values that are tracked for one expression. Beyond that, its value counts
as unknown.
"""
DEPTH_MAX = 40
"""The deepest nesting of expressions that is evaluated. Deeper parts, which occur in generated
code, count as unknown.
"""
PATH_PRESERVING = frozenset(
    {
        "str",
        "fspath",
        "abspath",
        "realpath",
        "normpath",
        "expanduser",
        "resolve",
        "absolute",
        "as_posix",
        "fsencode",
        "fsdecode",
    }
)
"""These functions and methods take a path, and return a path to the same file."""
LISTING = frozenset({"listdir", "scandir", "walk", "fwalk", "iterdir", "copytree"})
GLOBBING = frozenset({"glob", "iglob", "rglob"})
WRITING = frozenset(
    {
        "save",
        "savefig",
        "imwrite",
        "imsave",
        "savez",
        "savez_compressed",
        "savetxt",
        "makedirs",
        "mkdir",
        "rmtree",
        "output",
    }
)
"""Functions and methods that only write to a path. The path is either the object on which the
method is called, or the first argument.
"""
READING = ("open", "read", "load")
"""The beginnings of the names of functions and methods that read a file."""
ASKING = frozenset({"exists", "isdir", "is_dir", "isfile", "is_file"})
"""Functions and methods that test whether a path exists."""
IMPORTING = frozenset(
    {
        "import_module",
        "__import__",
        "run_module",
        "reload",
        "find_spec",
        "get_data",
        "files",
        "PackageLoader",
        "iter_modules",
    }
)
DOTENV = frozenset({"load_dotenv", "dotenv_values", "find_dotenv"})
"""Functions that read the file `.env` when they are called without arguments."""
WORDS = re.compile(r"""[\s'"`;|<>()=,\[\]{}:#]+""")
"""Matches the separators between the possible paths in a text, such as a shell command."""
FIELD = re.compile(r"\{[^{}]*\}")
"""Matches a placeholder of `str.format`, such as "{year}"."""
CONVERSION = re.compile(r"%(?:\(\w+\))?[-+ #0-9.*]*[a-zA-Z]")
"""Matches a placeholder of the operator `%`, such as "%04d"."""
_Values: TypeAlias = tuple[str, ...]
"""The strings that an expression may produce."""


class Finder(Protocol):
    """Receives the paths that a module mentions. `auto_files.FileCollector` implements it.

    In each method, `text` is the possible path and `near` is the module's folder.
    """

    cwd: Path
    script: Path
    module: str
    """The name that was given to `-m`, or "" if the job is run as a script."""

    def exists_near(self, text: str, near: Path) -> bool:
        """Return whether `text` refers to an existing file or folder that may be sent."""

    def take(self, text: str, near: Path, is_input: bool = False) -> bool:
        """Add the files that `text` refers to, and return whether there are any.

        `is_input` is true if the module reads them through `grid.files` or `grid.sql`.
        """

    def take_file(self, text: str, near: Path) -> bool:
        """Do as `take` if `text` is the name of a file, and nothing for a folder or a pattern."""

    def take_removed(self, text: str, near: Path) -> bool:
        """Record a folder that the code removes with all its contents."""

    def take_folder(self, text: str, near: Path) -> bool:
        """Arrange for the folder `text` to be created on every machine.

        Return False if no such folder exists on this machine.
        """


class References:
    """Clues to what a module may import or read. JSON can hold all its attributes."""

    def __init__(self) -> None:
        self.modules: OrderedSet = {}
        """Strings that may be dotted names of modules."""
        self.imports_by_name = False
        """True if the module calls a function such as `import_module`, which takes a module
        name.
        """
        self.search: OrderedSet = {}
        """The folders that the module adds to `sys.path`."""
        self.answers: dict[str, bool] = {}
        """The answer to each question, which is its kind, a space and a path."""

    def replay(self, finder: Finder, near: Path) -> bool:
        """Ask `finder` the recorded questions, and return False at the first other answer."""
        return all(_ask(finder, key, near) == answer for key, answer in self.answers.items())


def _ask(finder: Finder, key: str, near: Path) -> bool:
    """Return the answer to a question. Nothing else in the analysis may depend on the disk."""
    question, _, text = key.partition(" ")
    if question == "is_folder":
        return os.path.isdir(text)
    if question == "take_input":
        return finder.take(text, near, is_input=True)
    return bool(getattr(finder, question)(text, near))


def read(tree: ast.Module, path: Path, finder: Finder) -> References:
    """Pass the paths that the module mentions to `finder`, and return its other references."""
    return _Reader(tree, path, finder).references


def join(left: str, right: str) -> str:
    """Join two paths as `os.path.join` does. A path that starts with `ROOTED` counts as
    absolute.
    """
    return (
        right
        if right.startswith((ROOTED, "/")) or left in ("", ".")
        else f"{left.rstrip('/')}/{right}"
    )


def _paths_of_table(location: str, is_folder: Callable[[str], bool]) -> list[str]:
    """Return the paths that `grid.sql` reads for the table at `location`.

    For a table in a SQLite database, that is the database. If `location` names one version of a
    Delta or Iceberg table, the table's whole folder is returned.
    """
    if sqlite_match := re.fullmatch(
        r"(?:sqlite:/{0,3})?(.*\.(?:sqlite3?|db3?))(?:/[^/]+)?|sqlite:/{0,3}(.*)/[^/]+", location
    ):
        file = sqlite_match[1] or sqlite_match[2]
        # Data warehouses have folders with names such as sales.db/, which are not SQLite files.
        if not is_folder(file):
            return [file]
    return [
        re.sub(r"(/metadata/[^/]*\.metadata\.json)?(\?(version|snapshot|as_of)=.*)?$", "", location)
    ]


class _Reader:
    """Analyses one module. The constructor does all the work, in two main passes.

    `_bind` records what is assigned to each variable. `_visit` then walks the tree from the top,
    evaluates each expression with `_values`, and reports the strings to the finder. If an
    expression names a file, its parts are skipped: `"data" + "/a.csv"` doesn't send all of data/.
    Skipped parts may still read files of their own, which `_take_opened` reports.
    """

    def __init__(self, tree: ast.Module, path: Path, finder: Finder) -> None:
        self.references = References()
        self._path = path
        self._script = finder.script
        self._finder = finder
        # `_near` is the module's folder, and `_here` is the working folder as a `ROOTED` path.
        self._near = path.parent
        self._here = ROOTED + str(finder.cwd)
        # Maps each variable to the expressions assigned to it. None stands for an unknown value.
        self._bound: dict[str, list[ast.expr | None]] = defaultdict(list)
        # The names of the variables that the module reads.
        self._loaded: OrderedSet = {}
        # The cached results of `_values`.
        self._known: dict[ast.expr, _Values] = {}
        # The cached results of `_elements`, by the variable's name.
        self._known_elements: dict[str, Iterable[str]] = {}
        for node in ast.walk(tree):
            self._bind(node)
        stack: list[ast.AST] = [tree]
        while stack:
            stack.extend(reversed(self._visit(stack.pop())))

    def _ask(self, question: str, text: str) -> bool:
        """Return the finder's answer, and record it. `question` is usually a method's name."""
        answers = self.references.answers
        if (key := f"{question} {text}") not in answers:
            answers[key] = _ask(self._finder, key, self._near)
        return answers[key]

    # ---- names ----

    def _bind(self, node: ast.AST) -> None:
        """Record the variable that `node` reads or assigns, or the dynamic import that it makes."""
        match node:
            case ast.Name(id=name, ctx=ast.Load()):
                self._loaded[name] = None
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    self._bind_target(target, value)
            case (
                ast.AnnAssign(target=target, value=value)
                | ast.NamedExpr(target=target, value=value)
            ):
                self._bind_target(target, value)
            case ast.AugAssign(target=target):
                self._bind_target(target, None)
            case ast.For(target=target, iter=many) | ast.comprehension(target=target, iter=many):
                # A `Starred` node is used here to mean "any element of `many`".
                self._bind_target(target, ast.Starred(many))
            case ast.arg(arg=name):
                self._bound[name].append(None)
            case ast.Call(func=function) if last_name(function) in IMPORTING:
                self.references.imports_by_name = True

    def _bind_target(self, target: ast.expr, value: ast.expr | None) -> None:
        if isinstance(target, ast.Name):
            self._bound[target.id].append(value)
        else:
            # Targets such as `a, b` or `a[i]` are not followed. Each name in them may be anything.
            for name in ast.walk(target):
                if isinstance(name, ast.Name):
                    self._bound[name.id].append(None)

    # ---- values ----

    def _values(self, node: ast.expr | None, depth: int = 0) -> _Values:
        """Return the possible values of a string expression, or `(UNKNOWN,)` if none is known."""
        if node is None or depth > DEPTH_MAX:
            return (UNKNOWN,)
        if node not in self._known:
            # This dummy entry ends the recursion in an assignment such as `path = path + "/x"`.
            self._known[node] = (UNKNOWN,)
            values = tuple(dict.fromkeys(self._evaluate(node, depth + 1)))
            self._known[node] = values if 0 < len(values) <= VALUES_MAX else (UNKNOWN,)
        return self._known[node]

    def _evaluate(self, node: ast.expr, depth: int) -> Iterable[str]:
        """Evaluate one node for `_values`, which adds the cache and the limits."""

        def values(of: ast.expr | None) -> _Values:
            return self._values(of, depth)

        match node:
            case ast.Constant(value=str(text)):
                return (text,)
            case ast.Constant(value=bytes(data)):
                return (os.fsdecode(data),)
            case ast.JoinedStr(values=parts):
                return _concatenated([values(part) for part in parts])
            case ast.FormattedValue(value=inner, format_spec=None):
                return values(inner)
            case ast.BinOp(left=left, op=ast.Add(), right=right):
                return _concatenated([values(left), values(right)])
            case ast.BinOp(left=left, op=ast.Mod()):
                return [CONVERSION.sub(UNKNOWN, text) for text in values(left)]
            case ast.BinOp(left=left, op=ast.Div(), right=right):
                return _joined([values(left), values(right)])
            case ast.IfExp(body=one, orelse=other):
                return (*values(one), *values(other))
            case ast.BoolOp(values=parts):
                return [text for part in parts for text in values(part)]
            case ast.Name(id="__file__"):
                return (ROOTED + str(self._path),)
            case ast.Name(id=name):
                return [
                    text
                    for assigned_value in self._bound.get(name, [None])
                    for text in values(assigned_value)
                ]
            case ast.Attribute(value=inner, attr="parent"):
                return map(_parent, values(inner))
            case ast.Subscript(
                value=ast.Attribute(value=inner, attr="parents"), slice=ast.Constant(value=int(ups))
            ):
                return [_parent(text, ups + 1) for text in values(inner)]
            case ast.Subscript(
                value=ast.Attribute(value=ast.Name(id="sys"), attr="path"),
                slice=ast.Constant(value=0),
            ):
                # `sys.path[0]` is the working folder under `-m`, and otherwise the script's.
                return (self._here if self._finder.module else ROOTED + str(self._script.parent),)
            case ast.Subscript(
                value=ast.Attribute(value=ast.Name(id="sys"), attr="argv"),
                slice=ast.Constant(value=0),
            ):
                return (ROOTED + str(self._script),)
            # `_bind` wraps a loop's iterable in this node, to stand for any of its elements.
            case ast.Starred(value=many):
                return self._elements(many, depth)
            case ast.Call():
                return self._call(node, depth)
        return (UNKNOWN,)

    def _elements(self, iterable: ast.expr | None, depth: int) -> Iterable[str]:
        """Return the strings that iterating over the expression `iterable` may produce."""
        match iterable:
            case (
                ast.List(elts=parts)
                | ast.Tuple(elts=parts)
                | ast.Set(elts=parts)
                | ast.Dict(keys=parts)
            ):
                return [text for part in parts for text in self._values(part, depth)]
            case ast.Name(id=name) if depth < DEPTH_MAX:
                if name not in self._known_elements:
                    # This dummy entry ends the recursion in `names = sorted(names)`.
                    self._known_elements[name] = (UNKNOWN,)
                    self._known_elements[name] = {
                        text: None
                        for assigned_value in self._bound.get(name, [None])
                        for text in self._elements(assigned_value, depth + 1)
                    }
                return self._known_elements[name]
            case ast.Call(func=function, args=[inner, *_]) if last_name(function) in (
                "sorted",
                "list",
                "tuple",
                "set",
                "reversed",
            ):
                return self._elements(inner, depth + 1)
            case ast.Call(func=function) if last_name(function) in GLOBBING:
                return self._values(iterable, depth)
        return (UNKNOWN,)

    def _call(self, call: ast.Call, depth: int) -> Iterable[str]:
        """Return the paths that a call may produce. A listing of a folder gives a glob pattern.

        Imports are not tracked, so a function is recognised by its last name. In `os.path.join(a)`,
        `name` is "join", `receiver` is `os.path`, and `module` is "path". In the folder /work:

            os.listdir("data")              ROOTED + "/work/data/**"
            Path("data").rglob("*.csv")     ROOTED + "/work/data/**/*.csv"
            glob("*.csv", root_dir="data")  ROOTED + "/work/data/*.csv"
        """
        name = last_name(call.func)
        receiver = _receiver(call)
        arguments = [
            (UNKNOWN,) if isinstance(argument, ast.Starred) else self._values(argument, depth)
            for argument in call.args
        ]
        module = last_name(receiver)
        if name in ("cwd", "getcwd", "getcwdb"):
            return (self._here,)
        if name == "home" and module.endswith("Path"):
            return ("~",)
        if name in ("Path", "PurePath", "PosixPath") or (
            name == "join" and (receiver is None or module.endswith("path"))
        ):
            return _joined(arguments or [(".",)])
        if name in LISTING or name in GLOBBING:
            # The folder is an argument of a function, but the receiver of a method of `Path`.
            is_function = receiver is None or (
                isinstance(receiver, ast.Name) and receiver.id in ("os", "glob", "shutil")
            )
            folder_parts = [] if is_function else [self._values(receiver, depth)]
            if name in LISTING:
                return _joined([(self._here,), *(folder_parts or arguments[:1]), ("**",)])
            folder_parts = folder_parts or [
                self._values(argument.value, depth)
                for argument in call.keywords
                if argument.arg == "root_dir"
            ]
            if name == "rglob":
                folder_parts.append(("**",))
            return _joined([(self._here,), *folder_parts, *arguments[:1]])
        if name == "dirname" and arguments:
            return map(_parent, arguments[0])
        if name in PATH_PRESERVING:
            return arguments[0] if arguments else self._values(receiver, depth)
        if receiver is not None:
            return _evaluate_method(name, self._values(receiver, depth), arguments)
        return (UNKNOWN,)

    # ---- uses ----

    def _visit(self, node: ast.AST) -> list[ast.AST]:
        """Report the paths in `node`, and return its children that still have to be visited."""
        match node:
            case ast.Expr(value=ast.Constant()):
                # A constant that stands alone is a docstring.
                return []
            case ast.Assign(targets=[ast.Name(id=name)], value=value) if (
                self._path == self._script and name in self._loaded
            ):
                if self._is_partly_known(value) and any(
                    self._ask("exists_near", text) for text in self._values(value)
                ):
                    # After `DATA = "data"`, the script might read just one file, such as `DATA +
                    # "/a.csv"`. We report the uses of the variable instead of this assignment, so
                    # that the whole folder isn't sent.
                    self._take_opened(value)
                    return []
            case (
                ast.Assign(targets=[target], value=value)
                | ast.AugAssign(target=target, value=value)
            ) if _is_search_path(target):
                self._add_search_folders(value)
            case ast.Call():
                if (unvisited_nodes := self._visit_call(node)) is not None:
                    return unvisited_nodes
        if (
            isinstance(node, ast.expr)
            and self._is_partly_known(node)
            and self._take(self._values(node))
        ):
            self._take_opened(node)
            return []
        return [*ast.iter_child_nodes(node)]

    def _take_opened(self, skipped: ast.expr, is_output: bool = False) -> None:
        """Report the files that are opened to compute a path whose parts are not visited.

        `json.load(open("conf.json"))["out"] + ".csv"` needs conf.json, whatever *.csv matches. A
        call that is not known to read may do so all the same, so it counts if it is given the name
        of a file. Within an output's path it doesn't, because that name is usually the output's
        own, as in `os.getenv("OUT", "out.csv")`.
        """
        for call in ast.walk(skipped):
            # The operands of a call with a known value are only pieces of the path.
            if not isinstance(call, ast.Call) or self._is_partly_known(call):
                continue
            name, receiver = last_name(call.func), _receiver(call)
            written = self._output_path(call, name, receiver)
            for operand in (receiver, *call.args, *(keyword.value for keyword in call.keywords)):
                if operand is written or not self._is_partly_known(operand):
                    continue
                if name.startswith(READING):
                    self._take(self._values(operand))
                elif not is_output:
                    for text in self._values(operand):
                        self._ask("take_file", text)

    def _is_partly_known(self, node: ast.expr | None) -> bool:
        """Return whether the expression is a string of which at least a part is known."""
        return any(text.strip(UNKNOWN + ROOTED + "/") for text in self._values(node))

    def _take(self, texts: Iterable[str]) -> bool:
        """Pass these strings to the finder, and return whether any of them refers to a file."""
        texts = [text for text in texts if text.strip(UNKNOWN)]
        # Any string may also be a module's name, as in `import_module(name)`.
        self.references.modules.update(dict.fromkeys(texts))
        are_files = [self._ask("take", text) for text in texts]
        return any(are_files)

    def _visit_call(self, call: ast.Call) -> list[ast.AST] | None:
        """Report the paths in a call with a special meaning, such as `grid.files(...)`.

        Return the nodes that still have to be visited, or None if the caller should treat the call
        as an ordinary expression.
        """
        name = last_name(call.func)
        receiver = _receiver(call)
        # A folder that is put on `sys.path` is searched for imports, and not sent as a whole.
        if name == "addsitedir" or (
            name in ("append", "insert", "extend") and _is_search_path(receiver)
        ):
            for argument in call.args:
                self._add_search_folders(argument)
                self._take_opened(argument)
            return []
        # The pattern of `grid.files` is relative to the script's folder.
        if name == "files" and (receiver is None or last_name(receiver) == "grid"):
            for text in self._values(call.args[0]) if call.args else ("**",):
                self._ask("take_input", join(ROOTED + str(self._script.parent), text))
            for argument in call.args:
                self._take_opened(argument)
            return []
        # An argument is either a query with paths in single quotes, or a table's location.
        if name == "sql" and last_name(receiver) == "grid":
            arguments = [*call.args, *(argument.value for argument in call.keywords)]
            for text in (
                text
                for argument in arguments
                for text in self._values(argument)
                if text.strip(UNKNOWN)
            ):
                for location in re.findall("'([^']+)'", text) or [text]:
                    for path in _paths_of_table(location, partial(self._ask, "is_folder")):
                        self._ask("take_input", path)
            return [argument for argument in arguments if not isinstance(argument, ast.Constant)]
        if name in DOTENV and not call.args:
            self._ask("take", ".env")
        output_path = self._output_path(call, name, receiver)
        # A test for existence must give the same answer on other machines. A tested folder is
        # therefore created there, and a partly known path is reported as a pattern.
        if name in ASKING:
            if self._is_partly_known(receiver):
                tested_paths = self._values(receiver)
            else:
                tested_paths = self._values(call.args[0] if call.args else None)
            if not name.endswith("file"):
                # Every folder must be taken, so the search doesn't stop at the first.
                are_taken = [
                    self._ask("take_folder", text) for text in tested_paths if UNKNOWN not in text
                ]
                if any(are_taken):
                    self._take_opened(call)
                    return []
            # An unknown beginning, as in `exists(f"{folder}/done.txt")`, may stand for any depth of
            # folders below the working folder.
            partial_paths = [
                text for text in tested_paths if UNKNOWN in text and text.strip(UNKNOWN + "/.")
            ]
            self._take(
                join(self._here, join(ANYWHERE if text.startswith(UNKNOWN) else "", text))
                for text in partial_paths
            )
        if output_path is None:
            return None
        # An output needs only its folder to exist. Its expression is not visited, or the result of
        # an earlier run would be sent as an input.
        for text in self._values(output_path):
            if name == "rmtree":
                self._ask("take_removed", text)
            else:
                self._ask("take_folder", text if name in ("makedirs", "mkdir") else _parent(text))
        self._take_opened(output_path, is_output=True)
        parts: list[ast.AST | None] = [receiver, *call.args, *call.keywords]
        return [part for part in parts if part is not None and part is not output_path]

    def _output_path(self, call: ast.Call, name: str, receiver: ast.expr | None) -> ast.expr | None:
        """Return the expression for the path that the call only writes to, or None."""
        if name in ("write_text", "write_bytes", "touch"):
            return receiver
        # The path is the receiver in `path.open("w")`, but the argument in `gzip.open(path, "w")`.
        is_method = self._is_partly_known(receiver)
        if name == "open":
            args_after_path = call.args if is_method else call.args[1:]
            modes = [
                *args_after_path[:1],
                *(keyword.value for keyword in call.keywords if keyword.arg == "mode"),
            ]
            mode = modes[0].value if modes and isinstance(modes[0], ast.Constant) else ""
            if not isinstance(mode, str) or not mode.startswith(("w", "x")):
                return None
        elif name not in WRITING and not name.startswith(("to_", "write_")):
            return None
        if is_method:
            return receiver
        return call.args[0] if call.args else None

    def _add_search_folders(self, node: ast.expr) -> None:
        """Record the folders in an expression that is added to `sys.path`."""
        parts = node.elts if isinstance(node, ast.List | ast.Tuple) else [node]
        # A sum that is no string joins lists, as in `sys.path = ["lib"] + sys.path`.
        if isinstance(node, ast.BinOp) and not self._is_partly_known(node):
            parts = [node.left, node.right]
        for part in parts:
            if isinstance(part, ast.List | ast.Tuple):
                self._add_search_folders(part)
            else:
                self.references.search.update(
                    dict.fromkeys(text for text in self._values(part) if UNKNOWN not in text)
                )


def _receiver(call: ast.Call) -> ast.expr | None:
    """Return the expression before the dot in a call such as `a.f()`, or None if there is none."""
    return call.func.value if isinstance(call.func, ast.Attribute) else None


def _evaluate_method(name: str, receiver: _Values, arguments: list[_Values]) -> Iterable[str]:
    if name == "joinpath":
        return _joined([receiver, *arguments])
    if name == "format":
        return [FIELD.sub(UNKNOWN, text) for text in receiver]
    if name == "with_name" and arguments:
        return _joined([tuple(map(_parent, receiver)), arguments[0]])
    if name == "with_suffix" and arguments:
        return [os.path.splitext(text)[0] + suffix for text in receiver for suffix in arguments[0]]
    return (UNKNOWN,)


def _concatenated(parts: list[_Values]) -> Iterable[str]:
    return (re.sub(f"{UNKNOWN}+", UNKNOWN, "".join(each)) for each in _combinations(parts))


def _joined(parts: list[_Values]) -> Iterable[str]:
    return (reduce(join, each, "") or "." for each in _combinations(parts))


def _combinations(parts: list[_Values]) -> Iterable[_Values]:
    """Return every way to pick one value from each part. If there would be more than `VALUES_MAX`
    combinations, each part with several values is replaced by `UNKNOWN`.
    """
    count = math.prod(map(len, parts))
    if count > VALUES_MAX:
        parts = [part if len(part) == 1 else (UNKNOWN,) for part in parts]
    return product(*parts)


def _parent(text: str, ups: int = 1) -> str:
    for _ in range(ups):
        text = os.path.dirname(text.rstrip("/")) or "."
    return text


def last_name(node: ast.AST | None) -> str:
    """Return the last identifier of a name or attribute ("join" for `os.path.join`), or else ""."""
    if isinstance(node, ast.Name):
        return node.id
    return node.attr if isinstance(node, ast.Attribute) else ""


def strings_in(nodes: Iterable[ast.AST]) -> list[str]:
    """Return the string literals among these nodes."""
    return [
        node.value
        for node in nodes
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]


def _is_search_path(node: ast.AST | None) -> bool:
    if isinstance(node, ast.Subscript):
        node = node.value
    return (
        isinstance(node, ast.Attribute) and node.attr == "path" and last_name(node.value) == "sys"
    )
