"""Tests that the peer, the scheduler and the command line never unpickle anything.

The tests check both the source and the running code. These programs share modules of `grid.api`
with users' processes, which do unpickle. The source is therefore checked name by name instead of
module by module. The check follows every import, including those inside functions, to each
function, class or constant that is used, and continues from there.
"""

from __future__ import annotations

import ast
import importlib.util
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.e2e.grids import Grid, runs
from tests.examples.harness import INSTALL_S, share_environments
from tests.program import ROOT

pytestmark = pytest.mark.slow

SHELL_CALLS = "grid.peer.shell_calls"
USERS = ("grid.api", "grid.data", "grid.worker.child", "grid.packing.commands.late", SHELL_CALLS)
"""The code that runs in a job's processes. It is followed only as far as other code uses it."""
LOADERS = tuple(
    f"{module}.{name}"
    for module in ("pickle", "_pickle", "cloudpickle", "cloudpickle.cloudpickle", "marshal")
    for name in ("load", "_load", "Unpickler", "_Unpickler")
)
LIBRARIES = (
    "shelve",
    "multiprocessing",
    "dill",
    "joblib",
    "numpy",
    "pandas",
    "dask",
    "concurrent.futures.Process",
)
"""The libraries that unpickle data themselves."""
NOT_FOLLOWED = {
    # `import grid` makes one; only a worker gives it pickled state
    "grid.api.settings.modules.Modules",
    # the session of a script, for files that a job stored; those in grid:// need none
    "grid.api.session.current.current",
    # only the embedded grid of a process in a shell makes one, inside that job's sandbox
    f"{SHELL_CALLS}.shell.Shell",
}
"""The names that are not followed, because the peer and commands use only their parts that don't
unpickle. The test with the audit hook, below, covers both at run time.
"""
FILES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for package in ("cli", "dht", "grid")
    for path in sorted((ROOT / package).rglob("*.py"))
}


def running(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below one, without annotations."""
    yield node
    for field, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST) and field not in ("annotation", "returns"):
                yield from running(child)


@cache
def uses(module: str) -> dict[str, set[str]]:
    """Return the full names that each of a module's names uses; under "", what its import runs."""
    tree, found = ast.parse(FILES[module].read_text()), {"": set[str]()}
    for statement in tree.body:
        used = found.setdefault(getattr(statement, "name", ""), set())
        for node in running(statement):
            if isinstance(node, ast.Import | ast.ImportFrom):
                for alias in node.names:
                    name = alias.name if alias.asname else alias.name.partition(".")[0]
                    origin = (
                        f"{source(node, module)}.{name}"
                        if isinstance(node, ast.ImportFrom)
                        else name
                    )
                    found.setdefault(alias.asname or name, set()).add(f"={origin}")
            elif isinstance(node, ast.Name | ast.Attribute):
                used.add(f"{module}.{dotted(node)}")
    return found


def source(node: ast.ImportFrom, module: str) -> str:
    """Return the full name of the module from which a statement of `module` imports."""
    package = ".".join(FILES[module].parent.relative_to(ROOT).parts)
    return importlib.util.resolve_name("." * node.level + (node.module or ""), package)


def dotted(node: ast.AST) -> str:
    return (
        f"{dotted(node.value)}.{node.attr}"
        if isinstance(node, ast.Attribute)
        else getattr(node, "id", "?")
    )


def ways_to_unpickling(modules: list[str]) -> list[str]:
    came_from = {
        used: module
        for module in modules
        for names in uses(module).values()
        for used in names
        if used[0] != "="
    }
    ways, left = [], sorted(came_from)
    for name in left:
        if name.startswith(LOADERS + LIBRARIES):
            way = [name]
            while way[-1] not in modules:
                way.append(came_from[way[-1]])
            ways.append(" <- ".join(way))
        module = name
        while module and module not in FILES:
            module = module.rpartition(".")[0]
        if module and name not in NOT_FOLLOWED:
            first, dot, rest = name[len(module) + 1 :].partition(".")
            for used in sorted(uses(module).get(first, set()) | uses(module)[""]):
                used = used[1:] + dot + rest if used[0] == "=" else used
                if used not in came_from:
                    came_from[used] = name
                    left.append(used)
    return ways


def test_no_import_leads_to_code_that_unpickles() -> None:
    assert (
        ways_to_unpickling(
            [module for module in FILES if module != "grid" and not module.startswith(USERS)]
        )
        == []
    )
    assert ways_to_unpickling(["grid.worker.child.worker"]), (
        "the walk finds nothing even where there is something"
    )


def test_only_the_embedded_grid_imports_the_code_for_calls_from_a_shell() -> None:
    importers = {
        module
        for module in FILES
        if any(
            name.startswith(f"={SHELL_CALLS}") for each in uses(module).values() for name in each
        )
    }
    assert {each for each in importers if not each.startswith(SHELL_CALLS)} == {
        "grid.peer.embedded_job"
    }


WATCHED = """
import os, pickle, sys
def caught(*_, **__):
    os.write(2, b"UNPICKLED")
    os._exit(99)
sys.addaudithook(lambda event, _: event == "pickle.find_class" and caught())
pickle.load = pickle.loads = caught  # a pickle of plain data raises no event
from cli.main import main
sys.exit(main())
"""
JOB = """
import grid, fractions
def task(n):
    open(f"{n}.txt", "w").close()
    return sum(grid.map(fractions.Fraction, [1])) / n
print(*(type(each).__name__ for each in grid.map(task, [0, 2], return_exceptions=True)), grid.submit(len, grid.put([1])).result())
"""


def test_an_audit_hook_sees_no_unpickling(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Grid(tmp_path) as grid:
        monkeypatch.setattr("tests.e2e.grids.PROGRAM", [sys.executable, "-c", WATCHED])
        leader = grid.home().start("--no-work")
        helper = grid.home().start(leader.ready["invite"])
        for peer in (leader, helper):
            share_environments(peer)
        runs(leader.job(JOB), "ZeroDivisionError Fraction 1\n")
        assert helper("result", "job.py", "-o", ".").status == 0
        assert leader("put", leader.script("n\n1\n", "t.csv"), "grid://").status == 0
        runs(helper("cat", "grid://t.csv"), "n\n1\n")
        assert leader("view", "v", "SELECT * FROM 'grid://t.csv'", within_s=INSTALL_S).status == 0
        runs(leader("sql", "SELECT * FROM v", within_s=INSTALL_S), "n\n1\n")
        assert leader.running
        assert helper.running
