"""Tests the Python environments that uv builds. The tests use a local wheel and need no network."""

# ruff: noqa: ASYNC110, ASYNC240 - small files and short programs
from __future__ import annotations

import base64
import hashlib
import os
import subprocess
import zipfile
from pathlib import Path

import pytest
import trio
import trio.testing
import uv

from grid.ipc import wire
from grid.worker.processes import environment as module
from grid.worker.processes import package_bytecode
from grid.worker.processes.environment import Environment, EnvironmentFailed, ensure, python_minor
from grid.worker.processes.pool import WorkerPool
from grid.worker.processes.tools import MESSAGE_LINES_MAX, extract_error
from tests import PATIENCE_S
from tests.worker.conftest import Tasks, poll
from tests.worker.test_death import alive

pytestmark = pytest.mark.slow


def make_wheel(folder: Path, name: str, source: str, *others: str) -> str:
    """Write the wheel of one module and the empty files `others`; return its line in a lock."""
    path = folder / f"{name}-1.0-py3-none-any.whl"
    info = f"{name}-1.0.dist-info"
    files = {
        f"{name}.py": source,
        **dict.fromkeys(others, ""),
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    record = ""
    for entry, text in files.items():
        digest = (
            base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
        )
        record += f"{entry},sha256={digest},{len(text)}\n"
    with zipfile.ZipFile(path, "w") as archive:
        for entry, text in files.items():
            archive.writestr(entry, text)
        archive.writestr(f"{info}/RECORD", record + f"{info}/RECORD,,\n")
    return (
        f"{name} @ {path.as_uri()} --hash=sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}\n"
    )


@pytest.fixture
def lock(tmp_path: Path) -> str:
    """A lock with one package."""
    return make_wheel(tmp_path, "tinypackage", "ANSWER = 42\n")


@pytest.fixture
def cache(tmp_path: Path) -> Path:
    """An empty cache."""
    return tmp_path / "environments"


async def test_built_once_used_by_workers(
    pool: WorkerPool, setup: wire.Setup, lock: str, cache: Path
) -> None:
    with trio.fail_after(PATIENCE_S):
        environment = await ensure(lock, python_minor(), cache)
        built = os.stat(environment.prefix).st_ino
        again = await ensure(lock, python_minor(), cache)
        assert again == environment
        assert os.stat(again.prefix).st_ino == built
        assert not list(cache.glob("*.tmp"))
        job = await pool.open_job(setup=setup, environment=environment)
        tasks = Tasks(await job.start_worker())

    def look() -> tuple[int, list[str], str]:
        import importlib.util
        import sys

        import tinypackage  # type: ignore[import-not-found]

        names = [name for name in ("numpy", "trio", "dht") if importlib.util.find_spec(name)]
        return tinypackage.ANSWER, names, sys.prefix

    assert await tasks.call(look) == (42, [], environment.prefix)
    with trio.fail_after(PATIENCE_S):
        await job.aclose()


async def test_read_only(lock: str, cache: Path) -> None:
    with trio.fail_after(PATIENCE_S):
        environment = await ensure(lock, python_minor(), cache)
    site = Path(environment.sites[0])
    for path in (Path(environment.prefix), site, site / "tinypackage.py"):
        assert not path.stat().st_mode & 0o222, path


async def test_packages_are_compiled_where_nobody_can_do_it_later(lock: str, cache: Path) -> None:
    environment = await ensure(lock, python_minor(), cache)
    assert list(Path(environment.sites[0], "__pycache__").glob("tinypackage.*.pyc"))


async def test_a_job_need_not_wait_for_the_bytecode(lock: str, cache: Path) -> None:
    cache.mkdir()
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            with await module._locked(cache / "compile.lock"):
                environment = await ensure(lock, python_minor(), cache, nursery)
                site = Path(environment.sites[0])
                assert (site / "tinypackage.py").exists()
                assert not list(site.rglob("*.pyc"))
    assert list(site.glob("__pycache__/tinypackage.*.pyc"))
    assert not [path for path in (site, *site.rglob("*")) if path.stat().st_mode & 0o222]
    assert not (cache / "bytecode").exists()


async def test_next_job_resumes_a_compilation_that_was_stopped(lock: str, cache: Path) -> None:
    async with trio.open_nursery() as nursery:
        site = Path((await ensure(lock, python_minor(), cache, nursery)).sites[0])
        nursery.cancel_scope.cancel()
    assert not list(site.rglob("*.pyc"))
    await ensure(lock, python_minor(), cache)
    assert list(site.glob("__pycache__/tinypackage.*.pyc"))


def test_bytecode_is_moved_through_no_link(tmp_path: Path) -> None:
    staging, root, outside = (tmp_path / name for name in ("staging", "root", "outside"))
    for package in ("plain", "linked"):
        (staging / f"lib/{package}/__pycache__").mkdir(parents=True)
        (staging / f"lib/{package}/__pycache__/a.pyc").touch()
    (staging / "lib/plain/__pycache__/link.pyc").symlink_to(outside)
    (staging / "lib/plain/source.py").touch()
    (root / "lib/plain").mkdir(parents=True)
    outside.mkdir()
    (root / "lib/linked").symlink_to(outside)
    package_bytecode.move(staging, root)
    assert [path.name for path in (root / "lib/plain").rglob("*")] == ["__pycache__", "a.pyc"]
    assert not list(outside.iterdir())


async def test_only_the_tests_of_a_package_stay_uncompiled(tmp_path: Path) -> None:
    lock = make_wheel(tmp_path, "tiny", "", "more/testing/used.py", "more/tests/unused.py")
    environment = await ensure(lock, python_minor(), tmp_path / "site-packages/a/tests/cache")
    compiled = Path(environment.sites[0], "more").rglob("*.pyc")
    assert [path.name.partition(".")[0] for path in compiled] == ["used"]


async def test_two_at_once_build_one_after_the_other(lock: str, cache: Path) -> None:
    found: list[Environment] = []

    async def one() -> None:
        found.append(await ensure(lock, python_minor(), cache))

    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one)
            nursery.start_soon(one)
    assert found[0] == found[1]


async def test_another_minor_version_has_what_workers_need(
    pool: WorkerPool, setup: wire.Setup, lock: str, cache: Path
) -> None:
    other = next(
        (
            minor
            for minor in ("3.12", "3.13", "3.14", "3.11")
            if minor != python_minor() and _has(minor)
        ),
        None,
    )
    if other is None:
        pytest.skip("this machine has no other Python")
    with trio.fail_after(PATIENCE_S):
        environment = await ensure(lock, other, cache)
        job = await pool.open_job(setup=setup, environment=environment)
        child = await job.start_worker()
        assert child.python.startswith(other + ".")
        await job.aclose()


def _has(minor: str) -> bool:
    command = [
        uv.find_uv_bin(),
        "python",
        "find",
        "--no-project",
        "--system",
        "--no-python-downloads",
        minor,
    ]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


async def test_failure_says_what_uv_says(tmp_path: Path, lock: str, cache: Path) -> None:
    for text, words in (
        (lock.replace("sha256:", "sha256:0000")[:-5] + "\n", "Hash mismatch"),
        (
            f"tinypackage @ {(tmp_path / 'absent-1.0-py3-none-any.whl').as_uri()} --hash=sha256:{'0' * 64}\n",
            "absent",
        ),
        ("not a requirement\n", "not a valid requirement"),
    ):
        with trio.fail_after(PATIENCE_S), pytest.raises(EnvironmentFailed) as caught:
            await ensure(text, python_minor(), cache)
        message = str(caught.value)
        assert words in message
        assert len(message.splitlines()) <= MESSAGE_LINES_MAX + 1
        assert not list(cache.glob("*.tmp"))
    with pytest.raises(EnvironmentFailed, match=r"needs Python 3\.99"):
        await ensure(lock, "3.99", cache)


async def test_cancelled_build_leaves_nothing(
    lock: str, cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A fake uv starts a child and hangs. Cancelling must end both and release the build's lock."""
    fake = cache.parent / "uv"
    pids = cache.parent / "pids"
    fake.write_text(f"#!/bin/sh\nsleep 1000 &\necho $$ $! > {pids}~\nmv {pids}~ {pids}\nwait\n")
    fake.chmod(0o755)
    monkeypatch.setattr("uv.find_uv_bin", lambda: str(fake))
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ensure, lock, python_minor(), cache)
            while not pids.exists():
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
    assert not list(cache.glob("*.tmp"))
    await poll(lambda: not any(alive(int(pid)) for pid in pids.read_text().split()))
    monkeypatch.undo()
    with trio.fail_after(PATIENCE_S):
        await ensure(lock, python_minor(), cache)


async def test_build_goes_on_without_its_caller_while_the_job_needs_it(
    lock: str, cache: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> None:
    """A fake uv waits until the call is cancelled, as happens at a change of leader."""
    fake, begun, over = (cache.parent / name for name in ("uv", "begun", "over"))
    fake.write_text(
        f'#!/bin/sh\ntouch {begun}\nuntil test -e {over}; do sleep 0.01; done\nexec {uv.find_uv_bin()} "$@"\n'
    )
    fake.chmod(0o755)
    monkeypatch.setattr("uv.find_uv_bin", lambda: str(fake))
    async with trio.open_nursery() as job:
        job.start_soon(ensure, lock, python_minor(), cache, nursery, None, (), lambda: True)
        await poll(begun.exists)
        job.cancel_scope.cancel()
    over.touch()
    await poll((cache / module.environment_key(lock)).exists)


async def test_waiting_call_finds_its_environment_while_another_build_has_the_lock(
    lock: str, cache: Path
) -> None:
    folder = Path((await ensure(lock, python_minor(), cache)).prefix)
    hidden = folder.rename(cache / "hidden")
    with trio.fail_after(PATIENCE_S), await module._locked(cache / "build.lock"):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ensure, lock, python_minor(), cache)
            await trio.testing.wait_all_tasks_blocked()
            hidden.rename(folder)


async def test_longest_unused_goes_first_but_none_in_use(
    tmp_path: Path, cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "ENVIRONMENTS_MAX", 2)
    locks = [make_wheel(tmp_path, f"package{n}", "") for n in range(4)]
    with trio.fail_after(PATIENCE_S):
        held = await ensure(locks[0], python_minor(), cache)
        await ensure(locks[1], python_minor(), cache)
        for age, lock in enumerate(locks[:2]):
            marker = cache / f"{module.environment_key(lock)}.used"
            os.utime(marker, (1000 + age, 1000 + age))
        await ensure(locks[2], python_minor(), cache)
        there = [(cache / module.environment_key(lock)).exists() for lock in locks]
        assert there == [True, False, True, False]  # 0 is the oldest, but `held` is in use
        del held
        os.utime(cache / f"{module.environment_key(locks[0])}.used", (1000, 1000))
        await ensure(locks[3], python_minor(), cache)
    there = [(cache / module.environment_key(lock)).exists() for lock in locks]
    assert there == [False, False, True, True]


async def test_equal_files_are_on_the_disk_once_and_leave_with_their_last_environment(
    tmp_path: Path, lock: str, cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = make_wheel(tmp_path, "other", "ANSWER = 43\n")
    with trio.fail_after(PATIENCE_S):
        built = [await ensure(each, python_minor(), cache) for each in (lock, lock + other)]
        for pattern in ("tinypackage.py", "tinypackage.*.pyc"):
            first, second = (next(Path(each.prefix).rglob(pattern)).stat() for each in built)
            assert (first.st_ino, first.st_mode & 0o222) == (second.st_ino, 0)
        code = "import tinypackage, other; print(tinypackage.ANSWER, other.ANSWER)"
        done = await trio.run_process([built[1].python, "-c", code], capture_stdout=True)
        assert done.stdout == b"42 43\n"
        del built
        monkeypatch.setattr(module, "ENVIRONMENTS_MAX", 1)
        await ensure(other, python_minor(), cache)
    assert b"ANSWER = 42\n" not in map(Path.read_bytes, cache.glob("shared-files/*"))


async def test_cache_that_cannot_be_made(tmp_path: Path, lock: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(EnvironmentFailed, match="no environments can be stored"):
        await ensure(lock, python_minor(), tmp_path / "file" / "cache")


def test_extract_error_of_uv() -> None:
    text = "Using Python 3\n  \u00d7 No solution found:\n  \u2570\u2500\u25b6 Because a needs b\n      and b is not there, no.\n"
    assert extract_error(text) == "No solution found:\nBecause a needs b\nand b is not there, no."
    assert (
        extract_error("error: it broke\n  Caused by: disk full\n")
        == "it broke\nCaused by: disk full"
    )
    assert extract_error("") == "uv failed and did not say why"
    assert extract_error("error: x\n" + "line\n" * 20).endswith("(15 more lines)")
