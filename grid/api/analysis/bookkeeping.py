"""Recognises loggers, progress bars, caches and timers, for `loop_state.py`.

A restart may reset these without changing a program's result, so they never keep a checkpoint from
being saved. Objects are recognised by their class. A memo or a timer is often a plain dictionary or
number, and is then recognised by the way in which its source file uses it.
"""

from __future__ import annotations

import ast
import functools
import io
import re
from collections import defaultdict
from types import FunctionType
from typing import Final

from grid.api.analysis.loop_source import FUNCTIONS, name_of, words

_SERVICE_PACKAGES: Final = frozenset(
    {"logging", "loguru", "mlflow", "structlog", "tensorboardX", "wandb"}
    | {"alive_progress", "progressbar", "rich", "tqdm"}
    | {"_thread", "asyncio", "concurrent", "multiprocessing", "queue", "threading"}
    | {"_io", "_socket", "mmap", "sqlite3", "tempfile"}
    | {"cachetools", "weakref"}
)
"""The objects of these packages report progress, or stand for something outside the process."""
_SERVICE_CLASS: Final = re.compile(r"(Cache|Logger|ProgressBar|Stopwatch|SummaryWriter|Timer)$")
_REPORTER_CLASS: Final = re.compile(r"(Bar|Log|Meter|Progress|Reporter)$")
"""A class with such a name may also hold results, so it counts only if it writes messages."""
_WRITERS: Final = frozenset({"debug", "info", "print", "write"})
_SERVICE_NAME: Final = re.compile(r"cache|logger|memo(?![a-z])|memoi[sz]", re.IGNORECASE)
_CLOCK: Final = re.compile(r"(time|monotonic|perf_counter|process_time)(_ns)?|now|default_timer")


@functools.lru_cache(1024)
def is_service(kind: type) -> bool:
    """Return True for the classes of loggers, progress bars, caches, timers, files and locks."""
    return not issubclass(kind, io.StringIO | io.BytesIO) and any(
        str(base.__module__).partition(".")[0] in _SERVICE_PACKAGES
        or _SERVICE_CLASS.search(base.__name__)
        or (_REPORTER_CLASS.search(base.__name__) and any(map(_writes, vars(base).values())))
        for base in kind.__mro__
    )


def _writes(method: object) -> bool:
    return isinstance(method, FunctionType) and not _WRITERS.isdisjoint(method.__code__.co_names)


@functools.lru_cache(1024)
def is_named_as_service(name: str) -> bool:
    return bool(_SERVICE_NAME.search(name))


@functools.lru_cache(32)
def bookkeeping_names(tree: ast.Module) -> set[str]:
    """Return the variables and attributes that a source file uses only as timers or caches."""
    parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}
    mentions: dict[str, list[ast.AST]] = defaultdict(list)
    for node in parents:
        if isinstance(node, ast.Name | ast.Attribute):
            mentions[name_of(node)].append(node)
    return _timers(mentions, parents) | {
        name
        for name, nodes in mentions.items()
        if _is_memo(nodes, parents) or _is_lazy(nodes, parents)
    }


def _timers(mentions: dict[str, list[ast.AST]], parents: dict[ast.AST, ast.AST]) -> set[str]:
    """Return the names that are assigned only constants, clock readings and sums of these."""
    found: set[str] = set()

    def is_time(value: ast.AST | None) -> bool:
        match value:
            case ast.BinOp(left, ast.Add() | ast.Sub(), right):
                return is_time(left) or is_time(right)
            case ast.Call(ast.Attribute(span, "total_seconds")):
                return is_time(span)
            case ast.Call(function, []):
                return bool(_CLOCK.fullmatch(name_of(function)))
        return value is not None and name_of(value) in found

    assigned = {name: _assigned(nodes, parents) for name, nodes in mentions.items()}
    while more := {
        name
        for name, values in assigned.items()
        if name not in found
        and any(map(is_time, values))
        and all(is_time(value) or isinstance(value, ast.Constant) for value in values)
    }:
        found |= more
    return found


def _assigned(nodes: list[ast.AST], parents: dict[ast.AST, ast.AST]) -> list[ast.AST]:
    """Return the expressions that are assigned to any of `nodes`, or else the whole statement."""
    found: list[ast.AST] = []
    for node in nodes:
        if isinstance(getattr(node, "ctx", None), ast.Store):
            match parents[node], parents.get(parents[node]):
                case ast.Tuple(targets), ast.Assign(_, ast.Tuple(values)):
                    pairs = zip(targets, values, strict=False)
                    found += [value for target, value in pairs if target is node]
                case ast.Assign(_, value) | ast.AnnAssign(_, _, value), _ if value:
                    found.append(value)
                case ast.AugAssign(_, _, value) as statement, _:
                    # In `count += 1`, the constant is a step and not an initial value.
                    found.append(statement if isinstance(value, ast.Constant) else value)
                case other, _:
                    found.append(other)
    return found


def _is_memo(nodes: list[ast.AST], parents: dict[ast.AST, ast.AST]) -> bool:
    """Return True for a dictionary that is only looked up, and filled in one place after a miss."""
    stores, is_looked_up = [], False
    for node in nodes:
        above = parents.get(parents[node])
        match parents[node], above:
            case ast.Subscript(table, key, ast.Store()), ast.Assign() if table is node:
                stores.append((key, above.value, _follows_miss(parents[above])))
            case ast.Attribute(attr="setdefault"), ast.Call(args=[key, value]):
                stores.append((key, value, is_looked_up := isinstance(parents[above], ast.Return)))
            case ast.Subscript(), ast.Subscript(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()):
                return False
            case ast.Subscript(), ast.Attribute() if isinstance(parents[parents[above]], ast.Expr):
                # The code calls a method of an entry for its effect, as in `groups[key].append(x)`.
                return False
            case ast.Subscript(ctx=ast.Load()) | ast.Attribute(attr="get"), _:
                is_looked_up = True
            case ast.Compare(ops=[ast.In() | ast.NotIn()]) | ast.Call(ast.Name("len")), _:
                pass
            case _ if not isinstance(getattr(node, "ctx", None), ast.Store):
                return False
    if len(stores) != 1 or not is_looked_up:
        return False
    key, value, follows_miss = stores[0]
    helper = _helper_around(value, parents)
    # The value must be computed from the key, or from the variables of a function that returns it.
    inputs = words(key) | (_locals(helper) if helper else set())
    return follows_miss and name_of(nodes[0]) not in words(value) and bool(inputs & words(value))


def _follows_miss(block: ast.AST) -> bool:
    """Return True if the statements of `block` run only after a key was found to be missing."""
    returns = [
        part
        for part in ast.iter_child_nodes(block)
        if isinstance(part, ast.If | ast.Try) and isinstance(part.body[-1], ast.Return)
    ]
    for guard in (block, *returns):
        match guard:
            case ast.ExceptHandler() | ast.Try(handlers=[_, *_]):
                return True
            case ast.If(ast.Compare(ops=[ast.In() | ast.NotIn() | ast.Is() | ast.IsNot()])):
                return True
    return False


def _is_lazy(nodes: list[ast.AST], parents: dict[ast.AST, ast.AST]) -> bool:
    """Return True for a variable that one function fills if it is None, and that only it reads."""
    values = [value for value in _assigned(nodes, parents) if not isinstance(value, ast.Constant)]
    match [parents.get(parents[value]) for value in values]:
        case [ast.If(ast.Compare(tested, [ast.Is()], [ast.Constant(None)]))] if tested in nodes:
            helper = _helper_around(tested, parents)
            reads = [node for node in nodes if isinstance(getattr(node, "ctx", None), ast.Load)]
            return helper is not None and all(
                _helper_around(node, parents) is helper
                and not isinstance(parents[node], ast.Subscript)
                and not isinstance(parents.get(parents[parents[node]]), ast.Expr)
                for node in reads
            )
    return False


def _helper_around(node: ast.AST, parents: dict[ast.AST, ast.AST]) -> ast.AST | None:
    """Return the function that contains `node`, unless that is the one with the checkpoints."""
    while node in parents and not isinstance(node, FUNCTIONS):
        node = parents[node]
    return node if node in parents and not {"resume", "windows"} & words(node) else None


def _locals(function: ast.AST) -> set[str]:
    return {
        name_of(node)
        for node in ast.walk(function)
        if isinstance(node, ast.arg) or isinstance(getattr(node, "ctx", None), ast.Store)
    } - {"self"}
