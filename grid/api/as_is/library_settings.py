"""Keeps a pool local if the program makes a setting in a library that the pool's calls use.

After `calendar.setfirstweekday(6)`, a forked process has that setting, and a worker doesn't. No
comparison of variables finds all such settings: a library may keep them in C or in any of its
modules, among caches that rightly differ. We therefore read the program's source for statements
that look like settings. A wrong guess costs only speed.
"""

from __future__ import annotations

import ast
import functools
import re
import sys
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any, Final

from grid.api.as_is import inherited
from grid.api.module_lookup import if_imported, top_package
from grid.api.pickling.definitions import mentioned
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings.assignments import CALL, dotted, parse
from grid.api.settings.sources import SOURCES

_SETTER: Final = re.compile(
    r"(?i)(^|\.)(set(?!diff|xor|default)\w*|(un)?register\w*|install\w*|enable\w*|disable\w*"
    r"|configure\w*|use|init|add_(type|\w*(constructor|representer|resolver))|update)$"
)
_HARMLESS: Final = re.compile(
    r"(builtins|atexit|csv|decimal|faulthandler|gc|grid|joblib|locale|logging|matplotlib|os|random"
    r"|multiprocess(ing)?|resource|signal|socket|structlog|sys|threading|tqdm|warnings)\."
    r"|numpy.*\.(seterr|set_printoptions)$|pandas.*_option$|.*(?i:seed|threads|download|state)$"
    r"|torch.*\.set_(default_dtype|grad_enabled)$"
)
"""Matches the settings that tasks inherit (see `api/settings`), or that change no result."""


def check(definitions: list[Any]) -> None:
    """Raise StaysLocal if this code uses a library in which other code makes a setting."""
    _, reached = inherited.walk(definitions)
    functions = [each for each in reached if type(each) is FunctionType]
    used = set(map(_package_of, reached))
    for function in [each for each in functions if is_user_code(each.__module__)]:
        names = mentioned([function.__code__])
        used |= {top_package(name) for name in names if name not in function.__globals__}
        used |= {_package_of(function.__globals__.get(name)) for name in names}
    run_by_calls = {function.__name__ for function in functions}
    for module in "__main__", *SOURCES.versions:
        namespace = if_imported(module, "__dict__", {})
        for owner, (root, *rest), is_literal in _statements(str(namespace.get("__file__"))):
            value = namespace.get(root, sys.modules.get(root))
            package = _package_of(value)
            # A worker repeats the top level of a module when it imports it.
            is_repeated = owner in run_by_calls or (not owner and module != "__main__")
            # A call's result is the script's own object, like any instance.
            if is_repeated or CALL in rest or package not in used or not _is_librarys(value, root):
                continue
            name = ".".join([getattr(value, "__name__", root), *rest])
            # Most of the standard library's calls act on files, and not on settings.
            is_setting = _SETTER.search(name) or (
                is_literal and package not in sys.stdlib_module_names
            )
            if is_setting and not _HARMLESS.match(f"{package}.{name}"):
                raise inherited.StaysLocal(
                    f"its calls use {package}, and other machines would lack the effect of {name}. "
                    "To spread them, make that setting in the pool's initializer instead"
                )


def _package_of(value: Any) -> str:
    name = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", "")
    return top_package(name).lstrip("_")


def _is_librarys(value: Any, name: str) -> bool:
    """Return True for a library's module, class, function or global, but not for an instance."""
    package = sys.modules.get(_package_of(value))
    if package is None or is_user_code(package.__name__):
        return False
    is_definition = isinstance(value, ModuleType) or hasattr(value, "__qualname__")
    return is_definition or vars(package).get(name) is value


@functools.cache
def _statements(file: str) -> list[tuple[str, list[str], bool]]:
    return list(_statements_in(parse(file), ""))


def _statements_in(parent: ast.AST, owner: str) -> Iterator[tuple[str, list[str], bool]]:
    """Yield the calls that are made for their effect, and the assignments to items.

    Each comes as the name of the function around it, the parts of its dotted name, and whether it
    is a call with only constants for arguments. An assignment counts as a call of `update`.
    """
    for node in ast.iter_child_nodes(parent):
        match node:
            case ast.Expr(ast.Call() as call) | ast.withitem(ast.Call() as call):
                arguments = [*call.args, *(each.value for each in call.keywords)]
                is_literal = all(isinstance(each, ast.Constant) for each in arguments)
                yield owner, dotted(call.func), is_literal and isinstance(node, ast.Expr)
            case ast.Subscript(table, ctx=ast.Store()):
                yield owner, [*dotted(table), "update"], False
        yield from _statements_in(node, node.name if isinstance(node, ast.FunctionDef) else owner)
