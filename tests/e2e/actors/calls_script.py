"""Uses actors in every ordinary way, and prints "ok" if they behave. `test_actors.py` runs this."""

import concurrent.futures
import os
import random

import grid


class Log:
    def __init__(self, *items):
        self.items = list(items)

    def add(self, item):
        self.items.append(item)
        return len(self.items)

    def read(self):
        return self.items

    def fail(self):
        raise KeyError("missing")

    def lazy(self):
        return (item for item in self.items)

    def ask(self, other, *rest):
        return other.ask(*rest).result() if rest else other.read().result()

    def ask_through_task(self, other):
        return grid.submit(lambda: other.read().result()).result()

    async def later(self):
        return 1

    def twice(self, value):
        return value * 2


def fill(log, name):
    for number in range(3):
        log.add((name, number))


def flaky(log):
    answer = log.add(random.random()).result()
    if grid.context().attempt < 2:
        raise OSError("again")
    return answer


def own_actor(item):
    return grid.actor(Log, item)


log = grid.actor(Log)
list(grid.map(fill, [log] * 8, range(8)))
items = log.read().result()
assert sorted(items, key=lambda item: item[0]) == [(a, b) for a in range(8) for b in range(3)]

futures = [log.add(number) for number in range(1000)]
assert not concurrent.futures.wait(futures).not_done
assert [future.result() for future in futures] == list(range(25, 1025))
assert not futures[0].cancel()

assert repr(log.fail().exception()) == "KeyError('missing')"
assert isinstance(log.lazy().exception(), grid.UnpicklableResult)
assert "asyncio.run" in str(log.later().exception())
assert not hasattr(log, "items")
assert grid.submit(lambda twice: twice(2).result(), log.twice).result() == 4
try:
    log.twice.remote(2)
except AttributeError as error:
    advice = str(error)
assert "write handle.twice(...) to call it" in advice
assert isinstance(grid.actor(int, "x").bit_length().exception(), ValueError)

large = bytes(range(256)) * 8000
assert log.twice(large).result() == large * 2
assert log.twice(grid.put([1])).result() == [1, 1]
assert log.twice(grid.submit(abs, -4)).result() == 8
assert grid.submit(abs, log.twice(-4)).result() == 8
assert grid.submit(len, log.twice(large)).result() == 2 * len(large)
assert isinstance(grid.submit(abs, log.fail()).exception(), KeyError)
assert isinstance(log.twice(log.fail()).exception(), KeyError)

other = grid.submit(own_actor, "mine").result()
assert log.ask(other).result() == log.ask_through_task(other).result() == ["mine"]
for cycle in log.ask(log), log.ask(other, log), log.ask_through_task(log):
    assert "form a cycle" in str(cycle.exception()), cycle.exception()

if not os.environ.get("GRID_IN_PROCESS"):
    assert grid.options(retries=2).submit(flaky, other).result() == 2
    assert len(other.read().result()) == 2
print("ok")
