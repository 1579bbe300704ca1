"""Gives a restarted script the times and random values that its modules drew in the first run.

A drawn value is part of the identity of the calls that use it (see `drawn_values.py`). If the
script drew another one after a takeover, all those calls would run again. Assigning the old value
after the import would be too late, because the module may have used the new one:

    RUN = f"runs/{uuid.uuid4()}"
    os.makedirs(RUN)

The script therefore compiles such a module with each draw wrapped in a call of `drawn`, which
substitutes the recorded value. The code of functions stays as it is, so their draws aren't covered.

A value enters the job's log only when a call sends it to workers anyway, because it may be a key.
"""

from __future__ import annotations

import ast
import contextlib
import pickle
import types
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable
from importlib.machinery import SourceFileLoader
from typing import Any, Final, cast

from grid.api.analysis import drawn_values
from grid.api.module_lookup import top_package
from grid.api.settings.values.watched_values import Target

RECORD_BYTES_MAX: Final = 64 << 10
"""The size of the values that are remembered. Each snapshot of the job's log contains them."""
_PLAIN_PACKAGES: Final = "builtins", "time", "datetime", "uuid", "random", "numpy", "pandas"
"""Only values of these packages are draws. SQLAlchemy's `func.now()`, for example, is none."""

_Place = tuple[str, int, int, str]
"""The module, the line's number, the column and the line's text of a draw."""


class Draws:
    """The draws of one run of a script. `save` stores a record for the next run."""

    def __init__(self, record: bytes, save: Callable[[bytes], object]) -> None:
        self._save = save
        self._recorded: dict[_Place, list[bytes]] = pickle.loads(record) if record else {}
        self._drawn: dict[_Place, list[bytes]] = defaultdict(list)
        self._room = RECORD_BYTES_MAX

    def drawn(self, place: _Place, value: Any) -> Any:
        """Return the value that the earlier run drew here, or else `value`."""
        if self._room < 0 or top_package(type(value).__module__) not in _PLAIN_PACKAGES:
            return value
        values, earlier = self._drawn[place], self._recorded.get(place, [])
        if len(values) < len(earlier):
            value = pickle.loads(earlier[len(values)])
        # A `SystemRandom` has no state, and can't be pickled.
        with contextlib.suppress(NotImplementedError):
            values.append(pickle.dumps(value))
            self._room -= len(values[-1])
        return value

    def record(self, targets: Iterable[Target]) -> None:
        """Save the draws behind these variables, unless the record has them already."""
        text = "\n".join(map(drawn_values.text_behind, targets))
        new = {
            place: values.copy()
            for place, values in self._drawn.items()
            if place[-1] in text and len(values) > len(self._recorded.get(place, []))
        }
        if new:
            self._recorded |= new
            self._save(pickle.dumps(self._recorded))


current: Draws | None = None
"""This is None in a process that no other run can follow."""


def loader_for(loader: SourceFileLoader) -> Any:
    """Return a loader whose code has the module's draws wrapped, or `loader` if there are none."""
    # The module's own loader reports any error in its file.
    with contextlib.suppress(ImportError, SyntaxError, ValueError, RecursionError):
        source = loader.get_source(loader.name) or ""
        if drawn_values.DRAWS.search(source):
            wrapper = _Wrapper(loader.name, source)
            with warnings.catch_warnings(action="ignore"):
                wrapper.visit(tree := ast.parse(source))
            if wrapper.has_wrapped:
                code = compile(tree, loader.path, "exec", dont_inherit=True)
                return types.SimpleNamespace(get_code=lambda _: code)
    return loader


class _Wrapper(ast.NodeTransformer):
    def __init__(self, module: str, source: str) -> None:
        self._module = module
        self._lines = source.split("\n")
        self.has_wrapped = False

    def visit(self, node: ast.AST) -> ast.AST:
        # This code may run after the import.
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            return node
        is_draw = isinstance(node, ast.Call) and _is_draw(node)
        self.generic_visit(node)
        return self._wrap(node) if is_draw else node

    def _wrap(self, draw: Any) -> ast.AST:
        self.has_wrapped = True
        line = self._lines[draw.lineno - 1].partition("#")[0].strip()
        place = self._module, draw.lineno, draw.end_col_offset, line
        # A name for the function would show among the module's variables.
        text = f"__import__('sys').modules[{__name__!r}].current.drawn({place!r})"
        call = cast(ast.Call, ast.parse(text, mode="eval").body)
        for part in ast.walk(call):
            ast.copy_location(part, draw)
        call.args.append(draw)
        return call


def _is_draw(call: ast.Call) -> bool:
    """Return True if this call draws a value itself, and doesn't merely use a drawn one."""
    name = ast.unparse(call.func).rpartition(")")[2]
    return bool(
        drawn_values.DRAWS.search(f"{name}(" if call.args or call.keywords else f"{name}()")
    )
