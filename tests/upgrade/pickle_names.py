"""Find the names of our functions and classes that pickles can contain, as "module:name".

No set of examples reaches every reducer, and no reading of the source finds every instance that
ends up in a state. So the names come from both: real pickles, and the source of the code that runs
in users' processes.
"""

from __future__ import annotations

import ast
import contextlib
import pickletools
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

PACKAGES = ("api", "data", "ipc", "worker/child")
INDIRECT = {
    "grid.api.folders.leftovers": "_Copy",
    "grid.api.folders.private": "Version",
    "grid.api.folders.saved": "Snapshot",
    "grid.api.pickling.exceptions": "LeftBehind",
    "grid.api.pickling.paths": "joined joined_to_models unsealed",
    "grid.api.settings.modules": "_Missing",
    "grid.data.dask.shuffle": "Written _write _frame_barrier _bag_barrier _read_frame _read_bag",
    "grid.data.sharing": "Stored load",
    "grid.data.sql.convert": "read_files",
    "grid.data.sql.sources.postgres": "Postgres",
    "grid.data.sql.sources.sqlite": "Sqlite",
    "grid.data.streams.files": "read poll",
    "grid.data.streams.kafka": "read",
    "grid.data.streams.stream": "_Progress",
}
"""Tasks and states that reach pickle through a variable or a table, where reading can't follow."""


def of_release(pickles: Mapping[str, Mapping[str, str]], package: Path) -> set[str]:
    """Return all names, given the output of `probes/pickles.py` and the folder of the package
    `grid`.
    """
    return in_pickles(
        bytes.fromhex(data) for group in pickles.values() for data in group.values()
    ) | in_source(package)


def in_pickles(blobs: Iterable[bytes]) -> set[str]:
    """Return our names in all pickles within these bytes, also in those that other pickles hold."""
    found = set()
    for blob in blobs:
        for start in re.finditer(b"\x80\x05", blob):
            with contextlib.suppress(ValueError):  # The two bytes were there by chance.
                found.update(_globals(blob[start.start() :]))
    return {name for name in found if re.match(r"grid[.:]", name)}


def _globals(data: bytes) -> Iterator[str]:
    pushed, memo = [None, None], []
    for opcode, argument, _ in pickletools.genops(data):
        if opcode.name == "STACK_GLOBAL":
            yield f"{pushed[-2]}:{pushed[-1]}"
        elif opcode.name == "GLOBAL":
            yield argument.replace(" ", ":")
        if opcode.name == "MEMOIZE":
            memo.append(pushed[-1])
        elif opcode.name.endswith("BINGET"):
            pushed.append(memo[argument] if argument < len(memo) else None)
        elif opcode.name != "FRAME":
            pushed.append(argument)


def in_source(package: Path) -> set[str]:
    """Return the names that the source of the package `grid` hands to pickle.

    These are the callables in what reducers return, `(callable, (arguments...), ...)`, and the
    tasks that `grid.data` passes to `map` or `submit`. The classes of `grid.data` that the
    annotations of these tasks mention are their arguments and results, so they count too.
    """
    source = _Source(package)
    found = {
        source.resolve(module, ast.Name(name))
        for module, names in INDIRECT.items()
        for name in names.split()
    }
    for module, tree in source.trees.items():
        for node in ast.walk(tree):
            if (
                isinstance(node, ast.Tuple)
                and len(node.elts) > 1
                and isinstance(node.elts[1], ast.Tuple)
            ):
                found |= {source.resolve(module, each) for each in (node.elts[0], *node.elts[5:])}
            elif module.startswith("grid.data") and _is_task_call(node):
                found |= {source.resolve(module, each) for each in ast.walk(node.args[0])}
    left = [name for name in found if name.startswith("grid.data")]
    while left:
        for name in source.mentioned_classes(left.pop()):
            if name.startswith("grid.data") and name not in found:
                found.add(name)
                left.append(name)
    return found - {""}


def _is_task_call(node: ast.AST) -> bool:
    if not (isinstance(node, ast.Call) and node.args):
        return False
    return (
        getattr(node.func, "attr", "") in ("map", "map_unordered", "submit")
        or getattr(node.func, "id", "") == "_call"
    )


class _Source:
    """The parsed modules. They are not imported, because some need packages that are optional."""

    def __init__(self, package: Path) -> None:
        self.trees: dict[str, ast.Module] = {}
        self._definitions: dict[str, ast.FunctionDef | ast.ClassDef] = {}
        self._imports: dict[str, str] = {}
        for path in (path for folder in PACKAGES for path in (package / folder).rglob("*.py")):
            module = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(
                ".__init__"
            )
            tree = self.trees[module] = ast.parse(path.read_bytes())
            self._definitions |= {
                f"{module}:{n.name}": n
                for n in tree.body
                if isinstance(n, ast.FunctionDef | ast.ClassDef)
            }
            for node in ast.walk(tree):
                if isinstance(node, ast.ImportFrom):
                    self._imports |= {
                        f"{module}:{each.asname or each.name}": f"{node.module}:{each.name}"
                        for each in node.names
                    }

    def resolve(self, module: str, node: ast.AST) -> str:
        """Return the function or class of ours that an expression in this module names, or ""."""
        name = ""
        if isinstance(node, ast.Name):
            name = self._imports.get(f"{module}:{node.id}", f"{module}:{node.id}")
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            name = (
                self._imports.get(f"{module}:{node.value.id}", "").replace(":", ".")
                + f":{node.attr}"
            )
        return name if name in self._definitions else ""

    def mentioned_classes(self, name: str) -> Iterator[str]:
        """Yield the classes in a function's signature, or in a class's fields and `__call__`."""
        definition = self._definitions[name]
        for node in definition.body if isinstance(definition, ast.ClassDef) else [definition]:
            annotations = [node.annotation] if isinstance(node, ast.AnnAssign) else []
            if isinstance(node, ast.FunctionDef) and (
                node is definition or node.name in ("__init__", "__call__")
            ):
                annotations = [node.args, node.returns or node.args]
            for part in (part for annotation in annotations for part in ast.walk(annotation)):
                found = self.resolve(name.partition(":")[0], part)
                if isinstance(self._definitions.get(found), ast.ClassDef):
                    yield found
