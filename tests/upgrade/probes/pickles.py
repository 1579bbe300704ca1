"""Pickle telling values and functions as a job's script does.

This file is itself the script, so its classes and functions travel by value, and any edit changes
their bytes. Those bytes also depend on Python's compiler. They are therefore compared between two
releases that run on the same Python, and only the bytes of plain values are recorded.
"""

import collections
import dataclasses
import decimal
import enum
import functools
import json
import logging
import os
import pathlib
import re
import signal
import sys
import threading
import typing
import warnings

import grid
from grid.api import files
from grid.api.folders import changes
from grid.api.pickling import classes, functions, serialize

ONE, MANY, CALL = 0, 1, 2
HERE = pathlib.Path(__file__).parent
Number = typing.TypeVar("Number")
SEEN = []


@dataclasses.dataclass
class Point(typing.Generic[Number]):
    x: Number

    @functools.cached_property
    def double(self):
        return 2 * self.x


class Colour(enum.Enum):
    RED = 1


class Refused(Exception):
    pass


@functools.lru_cache(maxsize=4)
def cached(number):
    return number


@functools.singledispatch
def generic(value):
    return value


def task(number):
    return Point(cached(generic(number))), Colour.RED, HERE


def closure(offset):
    return lambda number: SEEN.append(number + offset)


def raised():
    try:
        raise Refused("no") from KeyError("key")
    except Refused as error:
        return error


def joined(parts):
    return b"".join(parts).hex()


def plain_values():
    """Return the pickles that hold no code."""
    blob = "ab" * 32

    def arguments(items, kind=ONE):
        return joined(serialize.dump_segment(items, kind)[0])

    return {
        "scalars": arguments([1, -2.5, "text", b"bytes", None, True, 1 << 70]),
        "containers": arguments(
            [[1, (2, 3)], {"a": {4}}, collections.OrderedDict(b=1), decimal.Decimal("1.5")]
        ),
        "several arguments": arguments([(1, "a"), (2, [3])], MANY),
        "a call": arguments([((1,), {"key": 2})], CALL),
        "a reference": arguments([grid.Ref(blob, 7)]),
        "an input file": arguments([grid.File("/inputs/a.txt", 7, blob, "a.txt")]),
        "a stored file": arguments([files.StoredFile("a.txt", (blob, 7, 0, 7, ()))]),
        "results": joined(serialize.dump_results([1, "a", [2], {"b": None}])),
        "an exception": serialize.dump_exception(KeyError("key")).hex(),
        "one of our exceptions": serialize.dump_exception(grid.GridError("lost")).hex(),
        "a changed file": serialize.dump_exception(
            None, [changes.Change("a.txt", 1, 0o644, b"text")]
        ).hex(),
        "the environment": arguments([os.environ]),
        "a built-in function": functions.dump_function(functools.partial(pow, 2)).hex(),
    }


def sent(label, function):
    """Return a function's bytes, and the identity by which a replay recognises its calls."""
    # The modules are imported here, because the script's global names are part of its pickles.
    try:
        from grid.api.analysis import lost_updates
        from grid.api.session import process_state
    except ImportError:  # Release 0.1.0 has them under other names.
        from grid.api import process_state
        from grid.api.analysis import losses as lost_updates
    states = {**process_state.capture(), **lost_updates.watched(function)}
    data = functions.dump_function(function, states)
    return {label: data.hex(), f"{label}: identity": process_state.identify(data, states).hex()}


def write_file(name):
    pathlib.Path(name).write_text("text")
    return grid.store(name)


def real_calls():
    """Make calls of each kind. Return the functions that were sent, and the names that came
    back.
    """
    found = {}

    def profile(frame, event, returned):
        if event == "return" and frame.f_code is functions.dump_function.__code__:
            found[f"function {len(found)}"] = returned.hex()

    def audit(event, arguments):
        if event == "pickle.find_class":
            module, name = arguments
            found[f"loaded {module}:{name}"] = (
                b"\x80\x05" + f"c{module}\n{name}\n.".encode()
            ).hex()

    sys.setprofile(profile)
    threading.setprofile(profile)
    sys.addaudithook(audit)
    list(grid.map(write_file, ["by a task.txt"]))
    list(grid.map_unordered(task, [grid.put(1)]))
    list(grid.map(divmod, [1], [0], return_exceptions=True))
    grid.submit(task, number=1).result()
    with grid.Executor(1, initializer=abs, initargs=(1,)) as executor:
        list(executor.map(abs, [1, 2], chunksize=2))
    with grid.Executor() as executor:
        list(executor.map(abs, [1, 2], chunksize=2, buffersize=1))
    sys.setprofile(None)
    return found


def main():
    grid.slots()  # The first call makes this process a job's driver.
    classes.set_namespace("one job")  # The identities of classes are derived from the job's id.
    plain = plain_values()
    code = {
        "instances": joined(
            serialize.dump_segment([Point(1), Colour.RED, pathlib.Path("a"), re.match("a", "a")])[0]
        ),
        "a raised exception": serialize.dump_exception(raised()).hex(),
        **sent("a function", task),
        **sent("a closure", closure(1)),
    }
    os.environ["COLOUR"] = "red"
    decimal.getcontext().prec = 9
    warnings.simplefilter("ignore", Warning)
    logging.basicConfig(stream=sys.stderr, level=logging.ERROR)
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    code |= sent("a function after changes of settings", task)
    # These hold times of files and other things that differ from run to run.
    pathlib.Path("written.txt").write_text("text")
    varying = sent("a function after a file was written", task)
    code["a function after a file was written: identity"] = varying.pop(
        "a function after a file was written: identity"
    )
    varying["odd values"] = joined(
        serialize.dump_results([*os.scandir("."), Refused(threading.Lock())])
    )
    public = [
        value
        for name in grid.__all__
        if isinstance(value := getattr(grid, name), type) and name not in ("Executor", "Pool")
    ]
    varying["public classes"] = joined(serialize.dump_results(public))
    print(json.dumps({"plain": plain, "code": code, "varying": varying | real_calls()}))


if __name__ == "__main__":
    main()
