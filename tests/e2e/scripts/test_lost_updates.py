"""Tests tasks that modify their copy of the script's data, so that the change is lost.

That must be reported if the script may read the data later, and not otherwise. These scripts read
it in indirect ways, so the reports are warnings.
"""

from __future__ import annotations

import re

import pytest

from tests.e2e.cases import case
from tests.e2e.grids import Done, Peer, Run

pytestmark = pytest.mark.slow

LOST = """
import collections, io
import grid

results, table, groups, done = [], [[0] * 3], collections.defaultdict(list), 0

class Survey:
    answers = 0
    def __init__(self):
        self.seen = []
        self.count = 0
    def note(self, x):
        self.seen.append(x)
    def add(self, x):
        self.count += x
    def of_all(self, x):
        Survey.answers += x
    def run(self, work):
        list(grid.map(work, [1, 2, 3]))
        return self.seen, self.count, self.answers

survey = Survey()

def append(x):
    results.append(x)
def submitted(x):
    results.append(x)
def relabel(person):
    person["name"] = "x"
def fill(x):
    table[0][x - 1] = x
def group(x):
    groups["odd" if x % 2 else "even"].append(x)
def rare(x):
    if x == 3:
        results.append(x)
def count(x):
    global done
    done += 1
def through_an_object(x):
    survey.note(x)

def inside():
    found = []
    def work(x):
        found.append(x)
    list(grid.map(work, [1, 2, 3]))
    return found

def rename(person):
    person["name"] = "x"

people = [{"name": n} for n in "abc"]

def report():
    return table, groups

def attempt(call, *args):
    print(call(*args), file=io.StringIO())

attempt(inside)
for work in survey.note, survey.add, survey.of_all:
    attempt(survey.run, work)
for work in append, fill, group, rare, count, through_an_object:
    attempt(lambda: list(grid.map(work, [1, 2, 3])))
attempt(lambda: [grid.submit(submitted, x) for x in (1, 2)][1].result())
attempt(lambda: list(grid.map(rename, people)))
attempt(lambda: grid.submit(relabel, people[0]).result())
print([person["name"] for person in people])
print(results, report(), done, survey.seen)
"""

TOLD = """work 'found'
note 'seen'
add 'count'
of_all 'answers'
append 'results'
fill 'table'
group 'groups'
rare 'results'
count 'done'
through_an_object 'seen'
submitted 'results'
rename its argument
relabel its argument"""

ELSEWHERE = """
import array, itertools, pickle
from dataclasses import dataclass
import numpy as np
import grid

@dataclass
class Stats:
    hits: int = 0
class Index:
    def __init__(self):
        self.words = {}
    def add(self, word):
        self.words[word] = len(word)
class Model:
    def __init__(self):
        self.weights = {}
    def __repr__(self):
        return f"Model({self.weights})"
class Job:
    made = 0
    names = []
    def __init__(self, x):
        Job.made += 1
    @classmethod
    def name(cls, x):
        cls.names.append(x)

import sys
# From Python 3.14 on, a counter can't be pickled.
ids = itertools.count() if sys.version_info < (3, 14) else iter(range(99))
stats, index, model, errors, appended = Stats(), Index(), Model(), [], []
first, second, sums = Stats(), Stats(), array.array("d", [0])
lookup = {x: str(x) for x in range(50_000)}
rows, people = [{"id": x} for x in range(2000)], [{"name": name} for name in "abc"]
table, array, into = {"2024": {"rows": [[3, 1], [2, 1]]}}, np.zeros(8), {}

def hit(x):
    stats.hits += 1
def hit_second(x):
    first.hits
    second.hits += 1
def fit(x):
    model.weights[x] = x
def make(x):
    Job(x)
def name(x):
    Job.name(x)
def number(x):
    return next(ids), x
def counted(x):
    counted.calls += 1
counted.calls = 0
def add(x):
    sums[0] += 1
def rare(x):
    if lookup[x] == "1500":
        errors.append(x)
def mark(row):
    if row["id"] % 2:
        row["bad"] = True
def numbered(job):
    job[1]["name"] = "x"
def zipped(job):
    job[1]["name"] = "x"
def upper(person):
    person["name"] = "X"
def sort(row):
    row.sort()
def fill(part):
    part += 1
def put(x, into):
    into[x] = x

def attempt(function, *items):
    list(grid.map(function, *items))

for function in hit, hit_second, index.add, fit, make, name, appended.append, number, counted, add:
    attempt(function, "abc")
attempt(rare, range(2000))
attempt(mark, rows)
attempt(numbered, enumerate(people))
attempt(zipped, zip("abc", people))
attempt(upper, (person for person in people))
attempt(sort, table["2024"]["rows"])
attempt(fill, np.array_split(array, 4))
grid.submit(put, 1, into=into).result()
print(stats, second, sums[0], model, Job.made, Job.names, counted.calls, len(appended), errors, len(lookup), table, array, into)
print(any("bad" in row for row in rows), [person["name"] for person in people], len(pickle.dumps(index)) > 0)
"""

TOLD_ELSEWHERE = """hit 'stats'
hit_second 'second'
add its object
fit 'model'
make 'made'
name 'names'
append its object
number 'ids'
counted 'calls'
add 'sums'
rare 'errors'
mark its argument
numbered its argument
zipped its argument
upper its argument
sort its argument
fill its argument
put its argument"""

HARMLESS = """
import grid

import argparse, functools, itertools

known, model, buffer, settings = {}, None, bytearray(8), {"rate": 2}
print(known, model, buffer, settings)

class Corpus:
    name = "corpus"
    def __init__(self):
        self._words = None
    def words(self):
        if self._words is None:
            self._words = ["a", "b"]
        return self._words
    def count(self, x):
        return len(self.words()) * x

corpus = Corpus()

def learn(x):
    global model
    if model is None:
        model = x
    if x not in known:
        known[x] = x * settings["rate"]
    buffer[0] = x
    return known[x] + corpus.count(x)

class Tally:
    def __init__(self):
        self.count = 0
    def next(self, x):
        self.count += 1
        return x

def show(known):
    print(len(known), "abc".count("a"))

show(list(grid.map(learn, range(3))) + list(grid.map(Tally().next, range(3))))

def take_apart(job):
    return job.pop("name") + str(job)

def mark(job):
    job["done"] = True
    return job

jobs = [{"name": "a"}, {"name": "b"}]
for number, found in enumerate(grid.map(take_apart, jobs)):
    print(number + 1, "of", len(jobs), found)
people = [{"name": "a"}, {"name": "b"}]
people = list(grid.map(mark, people))
print(people)
def median(values):
    values.sort()
    return values[len(values) // 2]
class Square:
    def __init__(self, side):
        self.side = side
        self._area = None
    def area(self):
        if self._area is None:
            self._area = self.side ** 2
        return self._area + self.half
    @functools.cached_property
    def half(self):
        return self.side // 2
squares = [Square(2), Square(4)]
print(list(grid.map(lambda square: square.area(), squares)), [square.side for square in squares])
ids = iter(range(9))
def begin(x):
    global ids
    ids = itertools.count(x)
    return next(ids)
print(list(grid.map(begin, range(3))))
tables = {"a": [3, 1, 2], "b": [9, 7, 8]}
print(*zip(tables, list(grid.map(median, tables.values()))), argparse.Namespace(known=1).known, "a" in tables)
for _ in range(2):
    print(list(grid.map(learn, range(5))), learn(1), settings, corpus.name, corpus.count(1))
"""


def told(done: Done) -> str:
    """Return the function and the variable that each warning names."""
    found = re.findall(r"grid: (\w+) (?:changes|takes items from) ([^,]+),", done.err)
    return "\n".join(map(" ".join, found))


@case(LOST)
def test_a_change_that_the_script_would_miss_is_reported(done: Done) -> None:
    assert (done.status, told(done)) == (0, TOLD), done.err


@case(HARMLESS)
def test_changes_that_nobody_looks_at_are_none(done: Done) -> None:
    line = "[0, 4, 8, 12, 16] 4 {'rate': 2} corpus 2\n"
    jobs = (
        "6 1\n1 of 2 a{}\n2 of 2 b{}\n[{'name': 'a', 'done': True}, {'name': 'b', 'done': True}]\n"
    )
    jobs += "[5, 18] [2, 4]\n[0, 1, 2]\n('a', 2) ('b', 8) 1 True\n"
    assert done.out == f"{{}} None bytearray({bytes(8)}) {{'rate': 2}}\n{jobs}{line * 2}", done.err
    assert "changes" not in done.err


@case(ELSEWHERE, ways=["python"])
def test_changes_by_less_direct_ways_are_reported_too(done: Done) -> None:
    assert (done.status, told(done)) == (0, TOLD_ELSEWHERE), done.err


def test_a_script_whose_own_module_makes_the_calls_is_told_as_well(
    run: Run, three: list[Peer]
) -> None:
    (three[0].folder / "survey.py").write_text("""
import grid
done = 0
def work(x):
    global done
    done += 1
def main():
    for _ in grid.map(work, range(4)):
        pass
    print(done)
""")
    done = run("import survey\nsurvey.main()\n")
    assert "work changes 'done', which the script reads later" in done.err


SHARED_GENERATOR = """
import random
import grid
def draw(rng):
    return rng.random()
rng = random.Random(3)
print(len({future.result() for future in [grid.submit(draw, rng) for _ in range(20)]}))
"""


@case(SHARED_GENERATOR)
def test_a_generator_that_tasks_share_gets_one_warning(done: Done) -> None:
    assert done.out == "1\n", done.err
    assert done.err.count("grid: draw draws from a copy of the random generator") == 1


def test_generators_that_tasks_draw_from_give_each_its_own_numbers(
    one: Peer, three: list[Peer]
) -> None:
    script = """
import random
import grid
own = random.Random(5)
def draw(_):
    return own.random()
rounds = [list(grid.map(draw, range(20))) for _ in range(2)]
print(len({number for found in rounds for number in found}), rounds[0][0])
"""
    first, second = one.job(script), three[0].job(script)
    assert first.out == second.out
    assert first.out.startswith("40 ")
    assert "draws from own, which is reseeded for each task" in first.err
