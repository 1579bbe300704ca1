"""Tests that random programs behave the same on a real grid as with `concurrent.futures`.

The programs use threads, callbacks, cancellation, asyncio and failures. They run both in a script
and in a task.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, seed, settings
from hypothesis import strategies as st

from tests.e2e import call_model
from tests.e2e.call_model import CALLBACKS, COLLECTORS, WAYS, Burst, Map

pytestmark = pytest.mark.slow

MANY = 100_000
SEVERAL = 10_000
"""A number of calls that fills several segments and batches of results. Each of eight threads still
waits for more than `ordered_wait.WINDOW_MAX` futures.
"""
SEGMENTS = 20_000
"""A number of calls that exceeds `map_stage.SEGMENT_TASKS_MAX`, the most that a segment holds."""
ROUND_TRIPS = 5_000
"""The number of calls under `max_workers`, where each call costs a round trip. It exceeds the
recursion limit, and the 4,096 ranges that a batch of results can hold.
"""
MODEL = Path(call_model.__file__).read_text()
SERVER = """
for line in sys.stdin:
    eval(line)
    print("same", flush=True)
"""

ways = st.sampled_from(WAYS)
counts = st.one_of(st.integers(0, 5), st.integers(0, 150))
sometimes = st.sampled_from([0, 0, 1, 2, 7])
steps = st.one_of(
    st.builds(
        Burst,
        ways,
        counts,
        st.sampled_from(COLLECTORS),
        st.sampled_from(CALLBACKS),
        sometimes,
        sometimes,
    ),
    st.builds(Map, ways, counts, sometimes, st.none() | st.integers(1, 20)),
)
programs = st.lists(st.lists(steps, min_size=1, max_size=3), min_size=1, max_size=4)


def examples(count):
    return settings(
        max_examples=count, deadline=None, database=None, suppress_health_check=list(HealthCheck)
    )


class Script:
    """A script with its own temporary grid that runs many programs. It restarts if one fails."""

    def __init__(self, folder):
        self._folder = folder
        self._process = None
        (folder / "job.py").write_text(MODEL + SERVER)

    def compare(self, program, in_task=False):
        if self._process is None:
            with open(self._folder / "stderr", "w") as stderr:
                self._process = subprocess.Popen(
                    [sys.executable, "job.py"],
                    cwd=self._folder,
                    env={**os.environ, "GRID_SLOTS": "2"},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=stderr,
                    text=True,
                )
        print(f"compare({program!r}, {in_task})", file=self._process.stdin, flush=True)
        if self._process.stdout.readline() != "same\n":
            self.close()
            pytest.fail((self._folder / "stderr").read_text()[-3000:])

    def close(self):
        process, self._process = self._process, None
        if process is not None:
            process.communicate()


@pytest.fixture(scope="module")
def script(tmp_path_factory):
    made = Script(tmp_path_factory.mktemp("model"))
    yield made
    made.close()


@seed(24)
@examples(25)
@given(programs)
@example([[Burst("executor", 200, callback="waits")]])
@example(
    [[Burst("limited", 200, callback="waits")], [Burst("limited", 200, "asyncio", "submits", 7, 2)]]
)
def test_script_sees_what_it_would_with_the_standard_library(script, program):
    script.compare(program)


@seed(25)
@examples(10)
@given(programs)
def test_task_sees_what_it_would_with_the_standard_library(script, program):
    script.compare(program, in_task=True)


@seed(26)
@examples(60)
@given(programs, st.booleans())
def test_many_more_programs(script, program, in_task):
    script.compare(program, in_task)


def sizes(name, program, count=SEVERAL):
    """Return the cases of a program: one with `count` calls for CI, and one at full size."""
    return [
        pytest.param(program(count), id=f"{name}-{count}"),
        pytest.param(program(MANY), id=f"{name}-{MANY}", marks=pytest.mark.full),
    ]


@pytest.mark.parametrize(
    "program",
    [
        *sizes("executor", lambda n: [[Burst("executor", n)]], SEGMENTS),
        *sizes(
            "maps", lambda n: [[Map("submit", n // 2)], [Map("executor", n // 2)]], 2 * SEGMENTS
        ),
        *sizes("max_workers", lambda n: [[Burst("limited", n)]], ROUND_TRIPS),
        *sizes("eight threads", lambda n: [[Burst("executor", n // 8, "wait")]] * 8),
        *sizes(
            "callbacks", lambda n: [[Burst("submit", n, "as_completed", "submits")]], SEVERAL // 2
        ),
        *sizes(
            "cancellation", lambda n: [[Burst("executor", n, "wait", "records", cancel_every=10)]]
        ),
        *sizes("asyncio", lambda n: [[Burst("executor", n, "asyncio")]]),
        *sizes("failures", lambda n: [[Burst("executor", n, fail_every=50)]]),
    ],
)
def test_many_calls(script, program):
    script.compare(program)


@pytest.mark.parametrize("count", [SEGMENTS, pytest.param(MANY, marks=pytest.mark.full)])
def test_many_calls_of_a_submitted_script(one, count):
    program = [
        [Burst("executor", count // 4, collector)]
        for collector in ("result", "wait", "as_completed", "asyncio")
    ]
    done = one.job(f"{MODEL}\ncompare({program!r})\nprint('same')")
    assert (done.status, done.out) == (0, "same\n"), done.err
