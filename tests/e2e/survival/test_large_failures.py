"""Tests that a large exception reaches the script whole, from any machine and after a takeover."""

import pytest

from tests.e2e.grids import Grid, until
from tests.e2e.survival.jobs import NOTE, grow, submit

pytestmark = pytest.mark.slow

SCRIPT = (
    NOTE
    + """
import random

def data(size):
    return random.Random(size).randbytes(size)

def fail(name, number, attribute_bytes, file_bytes):
    note("+", name)
    gate(number)
    with open(name, "wb") as file:
        file.write(data(file_bytes))
    error = KeyError(name)
    error.data = data(attribute_bytes)
    note("-", name)
    raise error

seen = []
for number, sizes in enumerate([(500_000, 0), (0, 450_000), (1_000_000, 500_000)], 1):
    names = [f"{number}.{task}" for task in range(3)]
    calls = [grid.options(pure=False).submit(fail, name, number, *sizes) for name in names]
    for name, call in zip(names, calls):
        try:
            call.result()
        except KeyError as error:
            seen.append((error.data, open(name, "rb").read()) == tuple(map(data, sizes)))
print(seen, flush=True)
gate(4)
print(seen)
"""
)


@pytest.mark.clocks("failures")
def test_a_large_failure_keeps_its_type_attributes_and_files(grid: Grid) -> None:
    peers = grow(grid, 3)
    job = submit(peers[0], peers, SCRIPT)
    for number in (1, 2, 3):
        until(lambda count=3 * number: job.diary.begun() >= count, "each machine runs a task")
        job.gate.open(number)
    until(job.stdout, "the script has caught all exceptions")
    leader = job.leader()
    until(lambda: not leader.show(job.id).get("uncopied_bytes"), "the exceptions are copied")
    job.kill(leader)
    job.gate.open()
    done = job.witnesses[0]("result", job.id)
    assert (done.status, done.out) == (0, f"{[True] * 9}\n" * 2), (done, job.logs())
    assert job.diary.begun() == 9


NESTED = (
    NOTE
    + """
def fail(size):
    error = KeyError(size)
    error.data = bytes(size)
    raise error

def catch(task):
    note("+", task)
    gate()
    errors = [grid.submit(fail, size).exception() for size in (100_000, 1_000_000)]
    return [len(error.data) for error in errors]

print(list(grid.options(pure=False).map(catch, range(2))))
"""
)


def test_a_large_exception_reaches_a_calling_task_on_each_machine(grid: Grid) -> None:
    peers = grow(grid, 2)
    job = submit(peers[0], peers, NESTED)
    until(lambda: job.diary.begun() == 2, "each machine runs a task")
    job.gate.open()
    done = peers[0]("result", job.id)
    assert (done.status, done.out) == (0, f"{[[100_000, 1_000_000]] * 2}\n"), (done, job.logs())
