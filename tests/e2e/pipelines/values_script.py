"""A script that passes futures as arguments in every way, and prints "done" if all of them work."""

import concurrent.futures
import dataclasses
import operator
import os
import pickle

import numpy

import grid


@dataclasses.dataclass
class Box:
    content: object


def same(value):
    return value


def named(*args, **kwargs):
    return args, kwargs


def divide(a, b):
    return a / b


def raises(kind, words, action):
    try:
        action()
    except kind as error:
        text = "\n".join([str(error), *getattr(error, "__notes__", ())])
        assert words in text, text
    else:
        raise AssertionError(f"no {kind.__name__} about {words!r}")


def shapes():
    a, b = grid.submit(same, 1), grid.submit(same, "two")
    assert grid.submit(named, a, 5, key=b).result() == ((1, 5), {"key": "two"})
    nested = [a, (b, {"k": [a]}), {a: Box(b)}]
    assert grid.submit(same, nested).result() == [1, ("two", {"k": [1]}), {1: Box("two")}]
    assert grid.submit(operator.attrgetter("content"), grid.submit(Box, a)).result() == 1
    assert grid.submit(same, grid.submit(grid.put, [7])).result() == [7]
    assert grid.submit(lambda function: function(2), grid.submit(same, lambda x: -x)).result() == -2


def copies():
    other, first = [1], grid.submit(list, "ab")
    both = grid.submit(operator.add, first, other)
    other.append(2)
    first.result().clear()
    assert both.result() == ["a", "b", 1]
    assert grid.submit(lambda items: items.pop(), first).result() == "b"
    assert grid.submit(same, first).result() == ["a", "b"]
    # The pickles of so many read results are moved to files.
    pages = []
    for number in range(40):
        pages.append(grid.submit(bytearray, bytes([number]) * 10_000))
        pages[-1].result().clear()
    assert grid.submit(lambda items: [each[-1] for each in items], pages).result() == [*range(40)]


def double_in_place(array):
    array *= 2
    return float(array.sum())


def arrays():
    for size in (10, 10_000, 600_000):
        ones = grid.submit(numpy.ones, size)
        sums = [grid.submit(double_in_place, ones) for _ in range(3)]
        ones.result()[:] = 0
        sums.append(grid.submit(double_in_place, ones))
        assert [each.result() for each in sums] == [2 * size] * 4
    assert grid.submit(len, grid.submit(bytes, 3_000_000)).result() == 3_000_000
    assert grid.submit(numpy.dot, numpy.ones(600_000), ones).result() == 600_000


def graphs():
    top = grid.submit(same, 1)
    assert grid.submit(sum, [grid.submit(operator.add, top, n) for n in range(300)]).result() == (
        300 + sum(range(300))
    )
    for _ in range(100):
        top = grid.submit(operator.add, top, 1)
    assert top.result() == 101
    level = [grid.submit(operator.add, n, 0) for n in range(256)]
    while len(level) > 1:
        level = [grid.submit(operator.add, *level[n : n + 2]) for n in range(0, len(level), 2)]
    assert level[0].result() == sum(range(256))
    # A new function for each call closes earlier stages while their calls still wait.
    for step in range(80):
        top = grid.submit(lambda value, step=step: value + step, top)
    assert top.result() == 101 + sum(range(80))


def failures():
    zero, text = grid.submit(divide, 1, 0), grid.submit(divide, "a", 1)
    raises(ZeroDivisionError, "division", grid.submit(named, zero, text).result)
    raises(TypeError, "unsupported", grid.submit(named, [text], zero).result)
    raises(ZeroDivisionError, "division", grid.submit(same, grid.submit(same, zero)).result)


def misplaced():
    future = grid.submit(same, 1)
    advice = "future.result()"
    raises(TypeError, advice, lambda: grid.put(future))
    raises(Exception, advice, grid.submit(lambda: grid.submit(same, 1)).result)
    raises(TypeError, advice, lambda: grid.submit(same, concurrent.futures.Future()))
    if "GRID_IN_PROCESS" not in os.environ:
        raises(TypeError, "which is a future", lambda: grid.submit(lambda: future.result()))
    raises(TypeError, advice, lambda: pickle.dumps(future))


def executors():
    for limit in (None, 1):
        with grid.Executor(limit) as executor:
            last = grid.submit(same, 0)
            for _ in range(5):
                last = executor.submit(operator.add, last, 1)
            assert grid.submit(same, last).result() == 5


def flaky(value):
    return value / grid.context().attempt


def retries_and_actors():
    retried = grid.options(retries=1).submit(flaky, grid.submit(same, 3))
    items = grid.actor(list, [1])
    items.append(retried)
    assert grid.submit(sum, items.copy()).result() == 4


def maps():
    numbers = [grid.submit(same, n) for n in (1, 0, 2)]
    assert list(grid.map(pow, numbers, [2] * 3)) == [1, 0, 4]
    assert sorted(grid.map_unordered(same, numbers)) == [0, 1, 2]
    inverses = list(grid.map(divide, [1] * 3, numbers, return_exceptions=True))
    assert [type(each) for each in inverses] == [float, ZeroDivisionError, float]
    raises(TypeError, "future.result()", lambda: list(grid.map(same, iter(numbers))))
    with grid.Executor() as executor:
        assert list(executor.map(same, iter(numbers))) == [1, 0, 2]


def inner():
    return grid.submit(len, grid.submit(bytes, grid.submit(same, 2_000_000))).result()


if __name__ == "__main__":
    for check in (shapes, copies, arrays, graphs, failures, misplaced, executors, maps):
        check()
    retries_and_actors()
    assert [each.result() for each in [grid.submit(inner) for _ in range(3)]] == [2_000_000] * 3
    print("done")
