"""`grid.api.extension` offers what it declares, no more than `grid.data` uses, and loads lazily."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from grid.api import extension
from tests import PATIENCE_S
from tests.program import ROOT

pytestmark = pytest.mark.slow


def imports(path: Path) -> list[tuple[str | None, str]]:
    """Return the module and the name of everything that the file imports with `from`."""
    return [
        (node.module, alias.name)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    ]


def test_type_checkers_see_the_names_that_are_loaded():
    found = imports(Path(extension.__file__))
    typed = {name: module for module, name in found if module.startswith("grid.")}
    del typed["folder"]  # `job_copy_root` imports it for itself.
    assert typed == extension._HOMES
    for name in typed:
        assert getattr(extension, name) is getattr(sys.modules[typed[name]], name)


def test_every_declared_name_is_used():
    used = {
        name
        for path in (ROOT / "grid" / "data").rglob("*.py")
        for module, name in imports(path)
        if module == extension.__name__
    }
    assert used == {*extension._HOMES, "job_copy_root"}


def test_undeclared_name_is_refused():
    with pytest.raises(ImportError, match="detach"):
        from grid.api.extension import detach  # noqa: F401


def test_asking_for_a_name_loads_only_its_own_module():
    script = """
import sys, grid
before = set(sys.modules)
from grid.api.extension import plural
print(*(name for name in set(sys.modules) - before if name.startswith("grid.")))
"""
    printed = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=PATIENCE_S)
    assert set(printed.split()) <= {"grid.api.extension", "grid.ipc", "grid.ipc.phrases"}
