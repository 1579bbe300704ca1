"""Reads a module's source to find out where a variable's value has come from.

Each process imports a module by itself. A time or a random split must then be the script's, so it
is sent. A device or a host name must be the worker's own. Comparing two values can't tell these
apart, and the script must know before it sends a function, because a sent value is part of the
call's identity. We therefore collect the statements behind the variable, and search their text.

    ROWS = random.sample(range(100), 100)       # This is behind TRAIN, which is therefore drawn.
    TRAIN = ROWS[:80]

A value that is wrongly taken for drawn is merely sent. One that is missed fails the call, when a
worker finds that it has another (see `import_differences.py`).
"""

from __future__ import annotations

import ast
import functools
import os
import re
import warnings
from collections import defaultdict
from collections.abc import Iterable
from importlib.machinery import PathFinder
from typing import Any, Final

from grid.api.pickling.module_origin import is_own as is_own_file
from grid.api.settings.sources import SOURCES
from grid.api.settings.values.watched_values import Target

PARSED_MAX: Final = 1_024
"""The number of modules, classes and functions whose statements are remembered."""
MODULES_MAX: Final = 200
"""With more modules, only those whose own text has a draw are parsed, because that takes long."""
DRAWS: Final = re.compile(
    r"\b(time|time_ns|localtime|gmtime|ctime|default_rng|Random|RandomState)\(\)"
    r"|\b(now|utcnow|today|time\.strftime|uuid[1467]|urandom|secrets\.\w+|token_hex|SystemRandom)\("
)
_DRAWS_UNLESS_SEEDED: Final = re.compile(
    r"\b(random\.[a-z]\w*|random|rand[a-z]*|shuffle|sample|choices?|uniform|gauss|permutation"
    r"|train_test_split|random_split)\("
)
_SEEDS: Final = re.compile(r"(seed|default_rng|Random|RandomState)\([^)]|(random_state|seed)=\w")
_ORDERS_A_SET: Final = re.compile(r"\b(list\(|tuple\(|enumerate\(|in )(set\(|\{)")
_OWN: Final = re.compile(
    r"(?im)^(\w*_)?(device|gpu|cpu|host|pid)\w* *[:=]|(cuda|gpu|cpu|device|mps)\w*[.(]|nvidia"
    r"|visible_devices|host_?name|getfqdn|uname|\bplatform\b|getnode|slurm|psutil|/tmp\b"
    r"|affinity|sysconf|get(p?pid|e?uid|user|login|sockname|_ident)|current_(process|thread)"
    r"|\btempfile\b|mk[ds]temp|temporary(file|dir)|te?mpdir|\bhome\(|expanduser|\bwhich\("
    r"|[\"'](user|home|path)[\"']\s*[\])]|sys\.(exec|prefix|path|version)|\w\.__(file|path|version)__"
    r"|perf_counter|monotonic|process_time|\b(id|hash)\(|isatty|terminal_size|ImportError"
)
_CHANGED: Final = re.compile(
    r"\b(?:return|default_factory)\b|\w+(?=\.(?:append|extend|add|update|insert)\()|(?<=shuffle\()\w+"
)
_WORD: Final = re.compile(r"\w+")
_Definition = ast.ClassDef | ast.FunctionDef
_Scope = ast.Module | _Definition


def is_drawn(target: Target) -> bool:
    """Return True if a variable's value seems to come from a clock or from random numbers."""
    source = _source_of(target[0].partition(":")[0])
    if len(SOURCES.versions) > MODULES_MAX and not _has_draw(source, source):
        return False
    return _has_draw(text_behind(target), source)


def is_own(target: Target) -> bool:
    """Return True if a variable's value seems to describe the machine or the process."""
    return bool(_OWN.search(text_behind(target)))


def inputs_of(module: str, names: Iterable[str]) -> list[Target]:
    """Return the loaded modules' globals behind some names of a module that is not loaded yet."""
    spec: Any = PathFinder.find_spec(module)
    if spec is None or not is_own_file(spec.origin) or not spec.origin.endswith(".py"):
        return []
    source = spec.loader.get_data(spec.origin).decode(errors="replace")
    words = set(_WORD.findall(" ".join(_slice(source, _parse(source), sorted(names)))))
    return [
        (other, name)
        for other, version in list(SOURCES.versions.items())
        if other.rpartition(".")[2] in source
        for name in sorted(words & vars(version.module).keys())
    ]


def _has_draw(text: str, source: str) -> bool:
    is_seeded = _SEEDS.search(source) or _SEEDS.search(text)
    has_fixed_hashes = os.environ.get("PYTHONHASHSEED", "").isdigit()
    return bool(
        DRAWS.search(text)
        or (not is_seeded and _DRAWS_UNLESS_SEEDED.search(text))
        or (not has_fixed_hashes and _ORDERS_A_SET.search(text))
    )


def _source_of(module: str) -> str:
    version = SOURCES.versions.get(module)
    return version.source.decode(errors="replace") if version else ""


@functools.lru_cache(PARSED_MAX)
def _parse(source: str) -> ast.Module:
    # Python already showed any syntax warnings when it compiled the module.
    with warnings.catch_warnings(action="ignore"):
        try:
            return ast.parse(source.removeprefix("\ufeff"))
        except (SyntaxError, ValueError, RecursionError):
            return ast.Module([], [])


def text_behind(target: Target) -> str:
    """Return the statements that lead to a variable's value, in any of the job's modules."""
    module, *classes = target[0].split(":")
    pending = [(module, (target[1], *classes))]
    texts: dict[str, None] = {}
    for module, names in pending:
        source = _source_of(module)
        found = [text for text in _slice(source, _parse(source), [*names]) if text not in texts]
        texts |= dict.fromkeys(found)
        words = {*names, *_WORD.findall(" ".join(found))}
        # A module can get a value only from one that it names, and that was imported before.
        for other in list(SOURCES.versions):
            if other == module:
                break
            shared = sorted(words & vars(SOURCES.versions[other].module).keys())
            if shared and other.rpartition(".")[2] in source and (other, (*shared,)) not in pending:
                pending.append((other, (*shared,)))
    return "\n".join(texts)


def _slice(source: str, scope: _Scope, names: list[str]) -> list[str]:
    """Return the text of those statements in a scope on which these names may depend."""
    index = dict(_index(source, scope))
    texts: list[str] = []
    # The list grows during the loop.
    for name in names:
        for statement in index.pop(name, ()):
            if isinstance(statement, ast.ClassDef):
                found = _slice(
                    source, statement, [*names, "__init__", "__post_init__", "default_factory"]
                )
            elif isinstance(statement, ast.FunctionDef):
                found = _slice(source, statement, ["return", "self"])
            else:
                found = [statement]
            texts += found
            names += dict.fromkeys(_WORD.findall(" ".join(found)))
    return texts


@functools.lru_cache(PARSED_MAX)
def _index(source: str, scope: _Scope) -> dict[str, list[_Definition | str]]:
    """Return the definitions and the texts of other statements, by the names that they change."""
    lines = source.split("\n")
    index: dict[str, list[_Definition | str]] = defaultdict(list)
    for statement in scope.body:
        if isinstance(statement, _Definition):
            index[statement.name].append(statement)
            continue
        text = re.sub(
            r"(?m)(^|\s)#.*", "", "\n".join(lines[statement.lineno - 1 : statement.end_lineno])
        )
        if text.startswith("if __name__"):
            continue
        stored = [
            node for node in ast.walk(statement) if type(getattr(node, "ctx", 0)) is ast.Store
        ]
        names = [name for node in stored for name in _WORD.findall(ast.unparse(node))[:1]]
        for name in dict.fromkeys(names + _CHANGED.findall(text)):
            index[name].append(text)
    return index
