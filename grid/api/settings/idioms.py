"""Recognizes working state, such as a memo table, by how a function's code uses it.

The user is warned when a variable differs between processes, because it may be a setting. These
patterns show that it isn't one. They are narrow on purpose: code that matches none gets the
warning, which is better than a silent wrong answer.
"""

from __future__ import annotations

import dis
import re
import types
from inspect import CO_VARARGS, CO_VARKEYWORDS

from grid.api.pickling.definitions import nested


def _as_text(code: types.CodeType) -> str:
    """Return a word for each instruction, with spaces around it, alike in all versions of Python.

    Reading a variable gives its name. Reading the attribute `n` gives ".n", and assigning it "=n".
    """
    words: list[str] = []
    for step in dis.get_instructions(code):
        if step.opname.startswith(("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL")):
            words += step.argval if type(step.argval) is tuple else [step.argval]
        elif step.opname in ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR"):
            words.append(("=" if step.opname == "STORE_ATTR" else ".") + step.argval)
        else:
            words.append(step.opname)
    return f" {' '.join(words)} "


def is_memo(code: types.CodeType, table: str) -> bool:
    """Return True if a function tests, assigns and reads `table[key]`, and has no other parameter
    than these two. An entry then depends on nothing but its key, so each process can compute it.
    """
    count = code.co_argcount + code.co_kwonlyargcount
    count += (code.co_flags & (CO_VARARGS | CO_VARKEYWORDS)).bit_count()
    parameters = set(code.co_varnames[:count]) - {table}
    text = _as_text(code)
    # In `ids[word] = len(ids)`, an entry depends on the other entries.
    if f" len {table} " in text or f" {table} ." in text:
        return False
    return any(
        parameters <= {key} and f" {table} {key} STORE_SUBSCR " in text
        for key in re.findall(rf" (\w+) {table} CONTAINS_OP", text)
        if f" {table} {key} BINARY_" in text
    )


def is_counter(code: types.CodeType, attribute: str) -> bool:
    """Return True if a decorator's wrapper reads an attribute only as in `wrapper.calls += 1`."""
    text = _as_text(code)
    updates = sum(
        text.count(f" .{attribute} {constant} BINARY_OP SWAP ={attribute} ")
        for constant in ("LOAD_CONST", "LOAD_SMALL_INT")
    )
    return bool(code.co_freevars) and 0 < updates == text.count(f" .{attribute} ")


def is_scratch(codes: list[types.CodeType], attribute: str) -> bool:
    """Return True if these functions overwrite an attribute, whatever it held before.

    Each one that names it must assign it first, ahead of any branch. A constructor is not enough,
    because it doesn't run for an object that exists already.
    """
    is_assigned = False
    for code in (part for outer in codes for part in nested(outer)):
        before, store, _ = _as_text(code).partition(f" ={attribute} ")
        if f" .{attribute} " in before or (
            store and re.search(" (POP_JUMP|JUMP|FOR_ITER)", before)
        ):
            return False
        is_assigned |= bool(store) and code.co_name not in ("__init__", "__post_init__")
    return is_assigned
