"""Runs Dask's and joblib's installed test suites on the grid (see foreign_plugin.py).

Exactly the tests in FAILURES must fail. In the names of joblib's tests, "loky" stands for the grid.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.program import shell

SUITE_S = 1800
pytestmark = [pytest.mark.slow, pytest.mark.timeout(SUITE_S)]

MANAGER = "its calls talk to a multiprocessing.Manager, which admits only the script's own child processes"
MEMMAP = "it expects the class numpy.memmap; large arrays are mapped, but are plain arrays"
THREADS = "its tasks wait for each other as threads of one process"
CHANGES = "it expects a task to change an object of the script"
IDENTITY = "it expects a task to return the very object that it was given, not a copy"
GENERATOR = "a generator would have to leave its process"
FAILURES = {
    # Dask
    "test_complex_ordering": "it expects the order of a single thread",
    "test_pool_kwarg": "it counts the threads of a pool that it passes",
    "test_contextvars": THREADS,
    "test_context_aware_warnings": THREADS,
    "test_custom_context_used_python3_posix": "it expects workers that are forked from the script",
    "test_nested_schedulers": CHANGES,
    "test_to_delayed_optimize_graph": CHANGES,
    "test_traverse_false": IDENTITY,
    "test_bag_with_single_callable": IDENTITY,
    "test_repartition_partition_size_complex_dtypes": IDENTITY,
    "test_from_delayed_iterator": GENERATOR,
    "test_reductions_are_lazy": GENERATOR,
    "test_temporary_directory": "it looks for a shuffle's temporary folder, which isn't used",
    # joblib
    "test_nested_parallel_warnings[threading-loky-True]": "it expects loky's warning that it can't be used from threads",
    "test_error_capture": "it looks at loky's pool of workers",
    "test_backend_batch_statistics_reset": "it looks at loky's batch size; the grid bundles calls itself",
    "test_nested_backend_in_sequential": "it expects a class to be registered, not a function that imports it when needed",
    "test_multiple_generator_call_separated_gc": "it expects loky's error when one Parallel shuts down the pool of another",
    "test_dispatch_multiprocessing": MANAGER,
    "test_initializer_context": MANAGER,
    "test_initializer_parallel": MANAGER,
    "test_auto_memmap_on_arrays_from_generator": MEMMAP,
    "test_memmapping_leaks": MEMMAP,
}
LEFT_OUT = {
    "test_interrupt": THREADS,
    "returns_fastest_first": "it fails when a quick call is in one bundle with a slow one, which depends on the calls before it",
    "(nested and multiprocessing)": "a forked process can't use its parent's grid, and a worker may start a pool unwarned",
}
SCHEDULERS = [
    f"dask.tests.test_{name}"
    for name in ("local", "threaded", "multiprocessing", "callbacks", "delayed")
]
JOBLIB = ["joblib.test.test_parallel"]
QUICK = "TestGetAsync and not stack_limit or test_simple_parallel or test_parallel_as_context_manager or test_error_capture"


@pytest.mark.parametrize(
    ("modules", "chosen", "passes_min"),
    [
        pytest.param([SCHEDULERS[0], *JOBLIB], QUICK, 20, id="quick"),
        pytest.param(SCHEDULERS, "test", 100, id="schedulers", marks=pytest.mark.full),
        pytest.param(JOBLIB, "test", 110, id="joblib", marks=pytest.mark.full),
        pytest.param(["dask.bag.tests.test_bag"], "test", 150, id="bags", marks=pytest.mark.full),
    ],
)
def test_only_the_listed_tests_fail(
    tmp_path: Path, modules: list[str], chosen: str, passes_min: int
) -> None:
    (tmp_path / "pytest.ini").touch()
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "tests.data.foreign_plugin",
        "--tb=short",
        "--disable-warnings",
    ]
    command += [
        "--basetemp=temp",
        "--junitxml=report.xml",
        "-k",
        " and not ".join([f"({chosen})", *LEFT_OUT]),
        "--pyargs",
    ]
    done = subprocess.run(
        [*command, *modules],
        cwd=tmp_path,
        env=shell(GRID_SLOTS="2"),
        capture_output=True,
        text=True,
    )
    assert done.returncode in (0, 1), done.stdout + done.stderr
    ran = [
        case
        for case in ElementTree.parse(tmp_path / "report.xml").iter("testcase")
        if case.find("skipped") is None
    ]
    failed = [
        case.attrib["name"]
        for case in ran
        if case.find("failure") is not None or case.find("error") is not None
    ]
    listed = [
        name
        for case in ran
        if {name := case.attrib["name"], re.sub(r"\[.*", "", name)} & FAILURES.keys()
    ]
    assert failed == listed, done.stdout
    assert len(ran) - len(failed) >= passes_min
