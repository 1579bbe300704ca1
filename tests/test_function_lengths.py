"""A function must fit on a screen or two, so that a stranger can hold it in mind."""

import ast
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

LINES_MAX = 80
ROOT = Path(__file__).parent.parent


@pytest.mark.parametrize("top", ["cli", "dht", "grid", "simulations", "benchmarks"])
def test_no_function_is_over_80_lines(top):
    too_long = [
        f"{path.relative_to(ROOT)}: {node.name}"
        for path in (ROOT / top).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.end_lineno - node.lineno >= LINES_MAX
    ]
    assert too_long == []
