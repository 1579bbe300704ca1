"""Stands in for the package `grid` in a serial run, where a task is a plain call.

If the variable FORKS is set, each task runs in a fork, which discards its side effects. A program
that prints something else then is not one that a grid could run.
"""

import os
import pickle
import types


def map(function, items):
    return [_call(function, item) for item in items]


def submit(function, *arguments):
    result = _call(function, *arguments)
    return types.SimpleNamespace(result=lambda: result)


def _call(function, *arguments):
    if "FORKS" not in os.environ:
        return function(*arguments)
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        try:
            with open(writing, "wb") as pipe:
                pickle.dump(function(*arguments), pipe)
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as pipe:
        pickled = pipe.read()
    os.waitpid(child, 0)
    return pickle.loads(pickled)
