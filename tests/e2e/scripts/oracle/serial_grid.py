"""Stands in for the package `grid` in a serial run, where a task is a plain call."""

import builtins
import types


def map(function, items):
    return list(builtins.map(function, items))


def submit(function, *arguments):
    result = function(*arguments)
    return types.SimpleNamespace(result=lambda: result)
