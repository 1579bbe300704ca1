"""Tests real scripts on the private grid of `python job.py`, and the cost of `import grid`."""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import grid
from tests import PATIENCE_S
from tests.e2e.cases import case, outcome  # noqa: F401 - the fixture `done`
from tests.e2e.grids import Done

pytestmark = pytest.mark.slow


ROOT = Path(grid.__file__).parent.parent


def run(folder: Path, text: str, *args: str) -> subprocess.CompletedProcess[str]:
    script = folder / "job.py"
    script.write_text(textwrap.dedent(text))
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "GRID_SLOTS": "2"}
    return subprocess.run(
        [sys.executable, str(script), *args],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )


def test_globals_of_a_package_installed_with_target_are_not_pickled(tmp_path: Path) -> None:
    """Pickling some of torch's globals would crash the process.

    Of the user's own objects, only those with a base class in C are compared by their pickles.
    """
    for name in ("library", "own"):
        (tmp_path / f"{name}.py").write_text(
            "class Thing(Exception):\n    def __reduce__(self): print(__name__)\nthing = Thing()"
        )
    (tmp_path / "library-1.dist-info").mkdir()
    (tmp_path / "library-1.dist-info/RECORD").write_text("library.py,,\n")
    assert run(tmp_path, "import grid, library, own").stdout == "own\n"


def test_tasks_log_to_a_handler_whose_stream_is_a_property(tmp_path: Path) -> None:
    """`import torch` adds such a handler."""
    script = """
        import logging, grid
        logging.root.addHandler(logging.lastResort)
        grid.submit(lambda: logging.warning("heard")).result()
        """
    done = run(tmp_path, script)
    assert (done.returncode, done.stderr) == (0, "[0:0] heard\n")


def test_import_grid_is_light(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        """
        import sys
        before = set(sys.modules)
        import grid
        print(sorted(set(sys.modules) - before - {"importlib", "typing", "_typing", "warnings"}))
        import grid.protocol.errors
        assert grid.map is grid.map and "submit" in dir(grid)
        heavy = {"trio", "asyncio", "dht", "blake3", "nacl", "cryptography", "rich", "typer"}
        print(sorted(heavy & set(sys.modules)))
        try:
            grid.nothing
        except AttributeError as error:
            print(error)
        """,
    )
    assert done.stdout.splitlines()[1:] == ["[]", "module 'grid' has no attribute 'nothing'"], (
        done.stderr
    )
    assert len(done.stdout.splitlines()[0]) < 700


def test_every_exported_name_is_there() -> None:
    for name in grid.__all__:
        assert getattr(grid, name).__doc__


def test_script_with_its_own_classes_and_local_modules(tmp_path: Path) -> None:
    (tmp_path / "helper.py").write_text("def double(x):\n    return 2 * x\n")
    (tmp_path / "words.txt").write_text("a b a")
    done = run(
        tmp_path,
        """
        import dataclasses, sys
        import grid, helper

        @dataclasses.dataclass(frozen=True)
        class Point:
            x: int

        class Mine(Exception):
            pass

        def move(point):
            return Point(helper.double(point.x))

        def fail(x):
            raise Mine(x)

        def nested(n):
            return sum(grid.map(helper.double, range(n)))

        def words(file):
            return len(open(file).read().split())

        moved = list(grid.map(move, [Point(1), Point(2)]))
        assert moved == [Point(2), Point(4)], moved
        try:
            grid.submit(fail, 3).result()
        except Mine as error:
            print("mine", error, "job.py" in str(error.__cause__))
        print(grid.submit(nested, 10).result())
        print(list(grid.map(words, grid.files("*.txt"))))
        (grid.output("a/b.txt")).write_text("x")
        print(sys.argv[1:])
        """,
        "--file",
        "x",
    )
    assert done.stdout.splitlines() == ["mine 3 True", "90", "[3]", "['--file', 'x']"], done.stderr
    assert done.returncode == 0
    assert done.stderr == ""
    assert (tmp_path / "output/a/b.txt").read_text() == "x"


HEADER = """
# /// script
# dependencies = []
# [tool.grid]
# seed = 7
# retries = 2
# tags = ["gpu"]
# name = "sevens"
# ///
import grid, random
def flaky(x):
    if grid.context().attempt < 2:
        raise ValueError("flaky")
    return random.random()
print(list(grid.options(tags=["big"]).map(flaky, range(3))), grid.context().job_name)
"""


def test_header_options_hold_and_tags_dont_choose(tmp_path: Path) -> None:
    once, twice = run(tmp_path, HEADER), run(tmp_path, HEADER)
    assert once.returncode == 0, once.stderr
    assert once.stdout == twice.stdout
    assert once.stdout.endswith("] sevens\n")


def test_header_that_is_wrong_is_said(tmp_path: Path) -> None:
    done = run(tmp_path, HEADER.replace("retries", "retrys"))
    assert done.returncode == 1
    assert done.stderr.startswith(
        "grid: in the header of job.py, [tool.grid] has no option 'retrys'"
    )
    assert (
        "GridError: the embedded grid did not start (exit status 2): stderr says why" in done.stderr
    )


def test_map_never_iterated_is_done_before_the_script_ends(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        """
        import grid, pathlib
        def leave(x):
            pathlib.Path(f"mark{x}").write_text("x")
        folder = pathlib.Path.cwd()
        def mark(x):
            (folder / f"mark{x}").write_text("x")
        grid.map(mark, range(20))
        """,
    )
    assert done.returncode == 0, done.stderr
    assert len(list(tmp_path.glob("mark*"))) == 20


def test_script_that_fails_does_not_wait_for_its_stages(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        """
        import grid, time
        futures = [grid.submit(time.sleep, 1000) for _ in range(4)]
        raise RuntimeError("enough")
        """,
    )
    assert done.returncode == 1
    assert done.stderr.rstrip().endswith("RuntimeError: enough")


def test_embedded_grid_killed_in_mid_job_is_one_line(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        """
        import grid, os, signal, time
        future = grid.submit(time.sleep, 1000)
        from grid.api.session import current
        os.kill(current._embedded.process.pid, signal.SIGKILL)
        try:
            future.result()
        except grid.GridError as error:
            print(error)
        """,
    )
    assert (
        done.stdout
        == "the grid went away in the middle of this job: its peer stopped or was killed. "
        "Check this machine with grid doctor, and run the job again unless it has resumed\n"
    ), done.stderr
    assert done.returncode == 0


def test_interrupt_reaches_the_script_alone(tmp_path: Path) -> None:
    script = tmp_path / "job.py"
    script.write_text(
        textwrap.dedent(
            """
            import grid, time
            future = grid.submit(time.sleep, 1000)
            try:
                print("ready", flush=True)
                future.result()
            except KeyboardInterrupt:
                print(grid.submit(pow, 2, 3).result() if future.cancel() else None, flush=True)
            """
        )
    )
    process = subprocess.Popen(
        [sys.executable, str(script)],
        env={**os.environ, "PYTHONPATH": str(ROOT), "GRID_SLOTS": "2"},
        stdout=subprocess.PIPE,
        text=True,
        process_group=0,
    )
    assert process.stdout is not None
    with process, process.stdout:
        assert process.stdout.readline() == "ready\n"
        os.killpg(process.pid, signal.SIGINT)
        assert process.stdout.readline() == "8\n"
        assert process.wait(PATIENCE_S) == 0


def test_connect_without_a_peer_is_one_line(tmp_path: Path) -> None:
    with pytest.raises(grid.GridError, match="grid join"):
        grid.connect(tmp_path)


def test_script_that_replaces_standard_functions(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        """
        import builtins, json, pickle, subprocess, time
        import grid

        def refuse(*_arguments, **_options):
            raise RuntimeError("only the script may call this")

        write = print
        json.dumps = pickle.dumps = subprocess.Popen = refuse
        time.time = time.monotonic = lambda: 0.0
        builtins.open = builtins.print = refuse

        def seen(x):
            return x + time.time()

        write(list(grid.map(seen, range(3))), grid.submit(seen, 3).result())
        """,
    )
    assert (done.stdout, done.returncode) == ("[0.0, 1.0, 2.0] 3.0\n", 0), done.stderr


def test_what_an_installed_package_has_only_once(tmp_path: Path) -> None:
    package = tmp_path / "site-packages" / "numbers_of"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text(
        "from numbers_of.context import Context\nworld = Context()\n"
    )
    (package / "context.py").write_text(
        "class Context:\n    def __init__(self):\n        self.number = type('number', (int,), {'of': self})\n"
    )
    done = run(
        tmp_path,
        """
        import sys
        sys.path.append("site-packages")
        import grid, numbers_of
        from numbers_of import world

        def same(x):
            return world is numbers_of.world and isinstance(numbers_of.world.number(x), world.number)

        print(list(grid.map(same, range(2))))
        """,
    )
    assert done.stdout == "[True, True]\n", done.stderr


@pytest.mark.parametrize("ending", ["future.result()", "pass"])
def test_internal_error_ends_the_script_with_a_message(tmp_path: Path, ending: str) -> None:
    script = f"""
        import grid
        from grid.api.stages.submit_stage import SubmitStage
        SubmitStage.on_result = lambda *_: 1 / 0
        future = grid.Executor().submit(abs, -1)
        {ending}
        """
    done = run(tmp_path, script)
    assert done.returncode == (120 if ending == "pass" else 1)
    assert "because of an internal error: ZeroDivisionError" in done.stderr


def test_executors_and_callbacks_work_where_python_starts_no_more_threads(tmp_path: Path) -> None:
    """Python 3.12 refuses to start threads in exit handlers."""
    script = """
        import concurrent.futures, grid
        from unittest import mock
        mock.patch("grid.api.session.session.Session.start_thread", return_value=None).start()
        seen = []
        with grid.Executor(2) as pool:
            futures = [pool.submit(abs, -x) for x in range(20)]
            for future in futures:
                future.add_done_callback(lambda done: seen.append(grid.submit(abs, done.result()).result()))
            concurrent.futures.wait(futures)
        print(sum(seen))
        grid.submit(abs, -7).add_done_callback(lambda done: print(done.result()))
        """
    done = run(tmp_path, script)
    assert (done.returncode, done.stdout) == (0, "190\n7\n"), done.stderr


# ---- cases that share a job ----

embedded = functools.partial(case, ways=["python"], python_slots=2)


@embedded("""
import grid

def take(size):
    return len(bytearray(size))

small, large = grid.options(memory="200M"), grid.options(memory="1G")
for calls in (small, large, small):
    print(calls.submit(take, 300 << 20).exception())
""")
def test_memory_of_a_call_is_its_limit(done: Done) -> None:
    lines = done.out.splitlines()
    assert [line == "None" for line in lines] == [False, True, False], done.out + done.err


@embedded("""
import grid
def make():
    return grid.Pool(1, maxtasksperchild=1)
make().close()
grid.Pool(1, maxtasksperchild=2).close()
""")
def test_warning_names_the_line_of_the_script(done: Done) -> None:
    lines = [
        line.rpartition("line_of_the_script.py:")[2].partition(" grid.Pool ignores")[0]
        for line in done.err.splitlines()
        if "grid.Pool ignores" in line
    ]
    assert lines == ["4: UserWarning:", "6: UserWarning:"], done.err


@embedded("""
import grid
print(*grid.map(abs, [-1]))
try:
    grid.connect()
except grid.GridError as error:
    print("grid join" in str(error), *grid.map(abs, [-2]))
""")
def test_connect_without_a_peer_leaves_the_local_grid_working(done: Done) -> None:
    assert done.out == "1\nTrue 2\n", done.err


@pytest.mark.slow
def test_change_to_a_modules_value_that_holds_a_lambda_reaches_tasks(tmp_path: Path) -> None:
    (tmp_path / "tables.py").write_text(
        "import collections\n"
        "COUNTS = collections.defaultdict(lambda: 0)\n"
        "STEPS = [lambda x: x + 1]\n"
        "def apply(key): return STEPS[-1](COUNTS[key])\n"
    )
    script = """
        import grid, tables
        tables.COUNTS["a"] = 5
        print(*grid.map(tables.apply, "a"))
        tables.STEPS[0] = lambda x: 2 * x
        print(*grid.map(tables.apply, "a"))
        tables.COUNTS["a"] = 7
        print(*grid.map(tables.apply, "a"))
        """
    done = run(tmp_path, script)
    assert done.stdout == "6\n10\n14\n", done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["Executor", "Pool"])
def test_stop_iteration_in_a_task_does_not_shorten_the_results_of_a_pool(tmp_path, pool):
    script = f"""
        import grid
        def first(items): return next(iter(items))
        with grid.{pool}() as pool:
            print(list(pool.map(first, ["a", "", "c"])))
        """
    done = run(tmp_path, script)
    assert (done.returncode, done.stdout) == (1, "")
    assert "StopIteration" in done.stderr
