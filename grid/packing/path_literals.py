"""What a Python module refers to by relative path: files and folders that are packed with the job.

Nothing is executed. An expression such as `Path(__file__).parent / "data" / f"{year}.csv"` is
evaluated as far as its parts are constants; an unknown part matches anything. When in doubt, a file
is packed: one too many does no harm. Of a path that is only written to, the folder is packed,
empty.

In the strings here, UNKNOWN stands for any characters. ROOTED in front means that the path is
absolute only because it was made from `__file__` or the working folder, so it leads to the same
place on a peer.
"""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Iterable, Iterator
from itertools import product
from pathlib import Path
from typing import Protocol

UNKNOWN, ROOTED = "\0", "\1"
ANYWHERE = UNKNOWN * 2
"""Stands for any folders, as "**" does in patterns."""
VALUES_MAX = 64
"""Possible values of one expression: a loop over more names than these could read anything."""
DEPTH_MAX = 40
"""Nested expressions; generated code has deeper ones."""
SAME = frozenset(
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
"""Calls that return the path that they were given."""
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
"""Calls that only write to the path that they are called on, or are given first."""
ASKING = frozenset({"exists", "isdir", "is_dir", "isfile", "is_file"})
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
ENVIRONMENT = frozenset({"environ", "environb", "getenv"})
SHELL_VARIABLE = re.compile(r"\$\{?([A-Za-z_]\w*)")
DOTENV = frozenset({"load_dotenv", "dotenv_values", "find_dotenv"})
"""Calls that read a file named .env if they are given no other."""
WORDS = re.compile(r"""[\s'"`;|<>()=,\[\]{}:#]+""")
FIELD = re.compile(r"\{[^{}]*\}")
CONVERSION = re.compile(r"%(?:\(\w+\))?[-+ #0-9.*]*[a-zA-Z]")


class Finder(Protocol):
    """Is told of the paths that a module mentions, and says whether they exist."""

    cwd: Path
    script: Path
    variables: dict[str, None]
    """Names of environment variables that are read, or how some begin: "APP_"."""

    def leads(self, text: str, near: Path) -> bool:
        """Return whether the text leads to an existing file. near: the folder of the module."""

    def take(self, text: str, near: Path, is_input: bool = False) -> bool:
        """Pack what the text leads to, if anything. is_input: it is read through `grid.files`."""

    def take_folder(self, text: str, near: Path) -> bool:
        """Have this folder exist, whatever is in it; return False if it is no folder."""


class References:
    """What a module refers to other than by path."""

    def __init__(self) -> None:
        self.modules: dict[str, None] = {}
        """Strings that may be dotted names of modules."""
        self.imports_by_name = False
        """Whether it imports modules, or reads their data, by names that may be composed."""
        self.search: dict[str, None] = {}
        """Folders that it adds to sys.path."""


def read(tree: ast.Module, path: Path, finder: Finder) -> References:
    """Return the module's references; `finder` is told of the paths that it mentions."""
    return _Reader(tree, path, finder).named


def join(left: str, right: str) -> str:
    """Return two strings joined as os.path.join does."""
    return (
        right
        if right.startswith((ROOTED, "/")) or left in ("", ".")
        else f"{left.rstrip('/')}/{right}"
    )


def _paths_of_table(place: str) -> list[str]:
    """Return what a table of `grid.sql` is read from: of a SQLite file also its log, of a snapshot
    the whole folder.
    """
    if found := re.fullmatch(
        r"(?:sqlite:/{0,3})?(.*\.(?:sqlite3?|db3?))(?:/[^/]+)?|sqlite:/{0,3}(.*)/[^/]+", place
    ):
        file = found[1] or found[2]
        if not os.path.isdir(file):  # a warehouse has folders such as sales.db/
            return [file, file + "-wal"]
    return [
        re.sub(r"(/metadata/[^/]*\.metadata\.json)?(\?(version|snapshot|as_of)=.*)?$", "", place)
    ]


class _Reader:
    def __init__(self, tree: ast.Module, path: Path, finder: Finder) -> None:
        self.named = References()
        self._path, self._script, self._finder = path, finder.script, finder
        self._here = ROOTED + str(finder.cwd)
        self._bound: dict[str, list[ast.expr | None]] = {}  # name → what it may be, None: anything
        self._loaded: dict[str, None] = {}
        self._known: dict[ast.expr, tuple[str, ...]] = {}
        for node in ast.walk(tree):
            self._bind(node)
        self._read_variables(tree)
        stack: list[ast.AST] = [tree]
        while stack:
            stack.extend(reversed(self._visit(stack.pop())))

    def _read_variables(self, tree: ast.Module) -> None:
        """Report environment variables: "$NAME" in strings, or any word if the module reads all."""
        texts = [
            node.value
            for node in ast.walk(tree)
            if isinstance(node, ast.Constant) and isinstance(node.value, str)
        ]
        reads = not ENVIRONMENT.isdisjoint(last_name(node) for node in ast.walk(tree))
        for pattern in (SHELL_VARIABLE, re.compile(r"\w+"))[: 1 + reads]:
            self._finder.variables.update(
                dict.fromkeys(name for text in texts for name in pattern.findall(text))
            )

    # ---- names ----

    def _bind(self, node: ast.AST) -> None:
        match node:
            case ast.Name(id=name, ctx=ast.Load()):
                self._loaded[name] = None
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    self._bind_target(target, [value])
            case (
                ast.AnnAssign(target=target, value=value)
                | ast.NamedExpr(target=target, value=value)
            ):
                self._bind_target(target, [value])
            case ast.AugAssign(target=target):
                self._bind_target(target, [None])
            case ast.For(target=target, iter=many) | ast.comprehension(target=target, iter=many):
                self._bind_target(target, [ast.Starred(many)])
            case ast.arg(arg=name):
                self._bound.setdefault(name, []).append(None)
            case ast.Call(func=function) if last_name(function) in IMPORTING:
                self.named.imports_by_name = True

    def _bind_target(self, target: ast.expr, values: Iterable[ast.expr | None]) -> None:
        if isinstance(target, ast.Name):
            self._bound.setdefault(target.id, []).extend(values)
        else:
            for name in ast.walk(target):
                if isinstance(name, ast.Name):
                    self._bound.setdefault(name.id, []).append(None)

    # ---- values ----

    def _values(self, node: ast.expr | None, depth: int = 0) -> tuple[str, ...]:
        """Return the possible values of a string expression; UNKNOWN if nothing is known."""
        if node is None or depth > DEPTH_MAX:
            return (UNKNOWN,)
        if node not in self._known:
            self._known[node] = (UNKNOWN,)  # for a name that is made from itself
            found = tuple(dict.fromkeys(self._evaluate(node, depth + 1)))
            self._known[node] = found if 0 < len(found) <= VALUES_MAX else (UNKNOWN,)
        return self._known[node]

    def _evaluate(self, node: ast.expr, depth: int) -> Iterable[str]:
        def values(of: ast.expr | None) -> tuple[str, ...]:
            return self._values(of, depth)

        match node:
            case ast.Constant(value=str(text)):
                return (text,)
            case ast.Constant(value=bytes(data)):
                return (os.fsdecode(data),)
            case ast.JoinedStr(values=parts):
                return self._together([values(part) for part in parts])
            case ast.FormattedValue(value=inner, format_spec=None):
                return values(inner)
            case ast.BinOp(left=left, op=ast.Add(), right=right):
                return self._together([values(left), values(right)])
            case ast.BinOp(left=left, op=ast.Mod()):
                return [CONVERSION.sub(UNKNOWN, text) for text in values(left)]
            case ast.BinOp(left=left, op=ast.Div(), right=right):
                return self._joined([values(left), values(right)])
            case ast.IfExp(body=one, orelse=other):
                return (*values(one), *values(other))
            case ast.BoolOp(values=parts):
                return [text for part in parts for text in values(part)]
            case ast.Name(id="__file__"):
                return (ROOTED + str(self._path),)
            case ast.Name(id=name):
                return [text for bound in self._bound.get(name, [None]) for text in values(bound)]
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
                return (ROOTED + str(self._script.parent),)
            case ast.Subscript(
                value=ast.Attribute(value=ast.Name(id="sys"), attr="argv"),
                slice=ast.Constant(value=0),
            ):
                return (ROOTED + str(self._script),)
            case ast.Starred(value=many):
                return self._elements(many, depth)
            case ast.Call():
                return self._call(node, depth)
        return (UNKNOWN,)

    def _elements(self, many: ast.expr | None, depth: int) -> Iterable[str]:
        """Return what iterating over the expression may give."""
        match many:
            case (
                ast.List(elts=parts)
                | ast.Tuple(elts=parts)
                | ast.Set(elts=parts)
                | ast.Dict(keys=parts)
            ):
                return [text for part in parts for text in self._values(part, depth)]
            case ast.Name(id=name) if depth < DEPTH_MAX:
                return [
                    text
                    for bound in self._bound.get(name, [None])
                    for text in self._elements(bound, depth + 1)
                ]
            case ast.Call(func=function, args=[inner, *_]) if last_name(function) in (
                "sorted",
                "list",
                "tuple",
                "set",
                "reversed",
            ):
                return self._elements(inner, depth + 1)
            case ast.Call(func=function) if last_name(function) in GLOBBING:
                return self._values(many, depth)
        return (UNKNOWN,)

    def _call(self, call: ast.Call, depth: int) -> Iterable[str]:
        name, on = (
            last_name(call.func),
            call.func.value if isinstance(call.func, ast.Attribute) else None,
        )
        arguments = [
            (UNKNOWN,) if isinstance(word, ast.Starred) else self._values(word, depth)
            for word in call.args
        ]
        module = last_name(on) if on is not None else ""
        if name in ("cwd", "getcwd", "getcwdb"):
            return (self._here,)
        if name == "home" and module.endswith("Path"):
            return ("~",)
        if name in ("Path", "PurePath", "PosixPath") or (
            name == "join" and (on is None or module.endswith("path"))
        ):
            return self._joined(arguments or [(".",)])
        if name in LISTING or name in GLOBBING:
            is_function = on is None or (
                isinstance(on, ast.Name) and on.id in ("os", "glob", "shutil")
            )
            start = [] if is_function else [self._values(on, depth)]
            if name in LISTING:
                return self._joined([(self._here,), *(start or arguments[:1]), ("**",)])
            start = start or [
                self._values(word.value, depth) for word in call.keywords if word.arg == "root_dir"
            ]
            return self._joined(
                [(self._here,), *start, *([("**",)] if name == "rglob" else []), *arguments[:1]]
            )
        if name == "dirname" and arguments:
            return map(_parent, arguments[0])
        if name in SAME:
            return arguments[0] if arguments else self._values(on, depth)
        if on is not None:
            return self._method(name, self._values(on, depth), arguments)
        return (UNKNOWN,)

    def _method(
        self, name: str, on: tuple[str, ...], arguments: list[tuple[str, ...]]
    ) -> Iterable[str]:
        if name == "joinpath":
            return self._joined([on, *arguments])
        if name == "format":
            return [FIELD.sub(UNKNOWN, text) for text in on]
        if name == "with_name" and arguments:
            return self._joined([tuple(map(_parent, on)), arguments[0]])
        if name == "with_suffix" and arguments:
            return [os.path.splitext(text)[0] + suffix for text in on for suffix in arguments[0]]
        return (UNKNOWN,)

    @staticmethod
    def _together(parts: list[tuple[str, ...]]) -> Iterable[str]:
        return (
            re.sub(f"{UNKNOWN}+", UNKNOWN, "".join(combination))
            for combination in _combinations(parts)
        )

    @staticmethod
    def _joined(parts: list[tuple[str, ...]]) -> Iterator[str]:
        for combination in _combinations(parts):
            path = ""
            for part in combination:
                path = join(path, part)
            yield path or "."

    # ---- uses ----

    def _visit(self, node: ast.AST) -> list[ast.AST]:
        """Report what the node refers to; return its children that are still to be visited."""
        match node:
            case ast.Expr(value=ast.Constant()):
                return []  # a docstring
            case ast.Assign(targets=[ast.Name(id=name)], value=value) if (
                self._path == self._script and name in self._loaded
            ):
                if self._settled(value) and any(
                    self._finder.leads(text, self._path.parent) for text in self._values(value)
                ):
                    return []  # what counts is what is made of the name
            case (
                ast.Assign(targets=[target], value=value)
                | ast.AugAssign(target=target, value=value)
            ) if _is_search_path(target):
                self._add_search(value)
            case ast.Call():
                if (rest := self._visit_call(node)) is not None:
                    return rest
        if isinstance(node, ast.expr) and self._settled(node) and self._take(self._values(node)):
            return []
        return [*ast.iter_child_nodes(node)]

    def _settled(self, node: ast.expr) -> bool:
        """Return whether the expression is a string of which at least a part is known."""
        return any(text.strip(UNKNOWN + ROOTED + "/") for text in self._values(node))

    def _take(self, texts: Iterable[str]) -> bool:
        """Report what these strings lead to; return whether any leads to something."""
        texts = [text for text in texts if text.strip(UNKNOWN)]
        self.named.modules.update(dict.fromkeys(texts))
        found = [self._finder.take(text, self._path.parent) for text in texts]
        return any(found)

    def _visit_call(self, call: ast.Call) -> list[ast.AST] | None:
        """Report what a call refers to. Returns what is left to visit; None: nothing is special."""
        name, on = (
            last_name(call.func),
            call.func.value if isinstance(call.func, ast.Attribute) else None,
        )
        if name in ("append", "insert", "extend", "addsitedir") and (
            name == "addsitedir" or _is_search_path(on)
        ):
            for word in call.args:
                self._add_search(word)
            return []
        if name == "files" and (on is None or last_name(on) == "grid"):
            for text in self._values(call.args[0]) if call.args else ("**",):
                self._finder.take(
                    join(ROOTED + str(self._script.parent), text), self._path.parent, is_input=True
                )
            return []
        if name == "sql" and on is not None and last_name(on) == "grid":
            given = [*call.args, *(word.value for word in call.keywords)]
            for text in (
                text for word in given for text in self._values(word) if text.strip(UNKNOWN)
            ):
                for place in re.findall("'([^']+)'", text) or [text]:
                    for path in _paths_of_table(place):
                        self._finder.take(path, self._path.parent, is_input=True)
            return [word for word in given if not isinstance(word, ast.Constant)]
        if name in DOTENV and not call.args:
            self._finder.take(".env", self._path.parent)
        target = self._written(call, name, on)
        if name in ASKING:
            looked_at = self._values(
                on if on is not None and self._settled(on) else call.args[0] if call.args else None
            )
            if not name.endswith("file") and [
                text
                for text in looked_at
                if UNKNOWN not in text and self._finder.take_folder(text, self._path.parent)
            ]:
                return []
            composed = [
                text for text in looked_at if UNKNOWN in text and text.strip(UNKNOWN + "/.")
            ]
            self._take(
                join(self._here, join(ANYWHERE if text.startswith(UNKNOWN) else "", text))
                for text in composed
            )
        if target is None:
            return None
        for text in self._values(target):
            self._finder.take_folder(
                text if name in ("makedirs", "mkdir", "rmtree") else _parent(text),
                self._path.parent,
            )
        return [
            part
            for part in (*([on] if on is not None else []), *call.args, *call.keywords)
            if part is not target
        ]

    def _written(self, call: ast.Call, name: str, on: ast.expr | None) -> ast.expr | None:
        """Return the path that the call only writes to."""
        if name in ("write_text", "write_bytes", "touch"):
            return on
        is_method = on is not None and self._settled(on)
        if name == "open":
            words = call.args if is_method else call.args[1:]
            modes = [*words[:1], *(word.value for word in call.keywords if word.arg == "mode")]
            mode = modes[0].value if modes and isinstance(modes[0], ast.Constant) else ""
            if not isinstance(mode, str) or not mode.startswith(("w", "x")):
                return None
        elif name not in WRITING and not name.startswith(("to_", "write_")):
            return None
        return on if is_method else call.args[0] if call.args else None

    def _add_search(self, node: ast.expr) -> None:
        parts = node.elts if isinstance(node, ast.List | ast.Tuple) else [node]
        if isinstance(node, ast.BinOp) and not self._settled(node):
            parts = [node.left, node.right]
        for part in parts:
            if isinstance(part, ast.List | ast.Tuple):
                self._add_search(part)
            else:
                self.named.search.update(
                    dict.fromkeys(text for text in self._values(part) if UNKNOWN not in text)
                )


def _combinations(parts: list[tuple[str, ...]]) -> Iterable[tuple[str, ...]]:
    count = 1
    for part in parts:
        count *= len(part)
    return (
        product(*parts)
        if count <= VALUES_MAX
        else product(*(part if len(part) == 1 else (UNKNOWN,) for part in parts))
    )


def _parent(text: str, ups: int = 1) -> str:
    for _ in range(ups):
        text = os.path.dirname(text.rstrip("/")) or "."
    return text


def last_name(node: ast.AST | None) -> str:
    if isinstance(node, ast.Name):
        return node.id
    return node.attr if isinstance(node, ast.Attribute) else ""


def _is_search_path(node: ast.AST | None) -> bool:
    if isinstance(node, ast.Subscript):
        node = node.value
    return (
        isinstance(node, ast.Attribute) and node.attr == "path" and last_name(node.value) == "sys"
    )
