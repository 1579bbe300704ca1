"""Tests that a stream reads each line of a log once, at whichever steps of a rotation it polls."""

from __future__ import annotations

import bz2
import contextlib
import gzip
import itertools
import lzma
import os
import pickle
import random
import shutil
import subprocess
import sys
import threading
import time
import types
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from grid.data.streams import files, generations, log_files
from tests import PATIENCE_S
from tests.upgrade.releases import COMMITS, V0_1_0

pytestmark = pytest.mark.slow


SOURCES = ["app.log", "*.log", "app.log*", ""]
"""A file, a pattern that leaves out rotated files, one that includes them, and the folder."""


class Stream:
    """A stream that the test polls. Its position is pickled between polls, as in a checkpoint."""

    def __init__(self, source: Path, release: Any = files, follow: bool = True) -> None:
        self.source, self.release, self.follow = str(source), release, follow
        self.lines: list[str] = []
        self.position = release.poll(self.source, follow, None).position

    def poll(self) -> bool:
        """Read one batch, and return whether lines are left."""
        marks, *others = pickle.loads(pickle.dumps(plain(self.position)))
        marks = {inode: self.release.Mark(*mark) for inode, mark in marks.items()}
        batch = self.release.poll(self.source, self.follow, self.release.Position(marks, *others))
        self.position = batch.position
        self.lines += [line.decode() for lines in batch.records.values() for line in lines]
        return bool(batch.behind)

    def drain(self) -> list[str]:
        while self.poll():
            pass
        return self.lines


def plain(position: Any) -> tuple[Any, ...]:
    return {inode: tuple(mark) for inode, mark in position.marks.items()}, *position[1:]


class Log:
    """A log with its writer, and the steps by which logrotate rotates it."""

    def __init__(self, folder: Path, options: str = "", header: str = "") -> None:
        self.path, self.options, self.header = folder / "app.log", options.split(), header
        self.written: list[str] = []
        self._rotated: list[Path] = []
        self._offset = 0
        self.path.touch()
        self._open()

    def _open(self) -> None:
        self._target, self._offset = self.path, 0
        self._begin()

    def _begin(self) -> None:
        if self.header:
            self.write(self.header)
            self.write()

    def write(self, line: str = "") -> None:
        self.written.append(line or f"line {len(self.written)}")
        with self._target.open("r+b") as file:
            file.seek(self._offset if "noappend" in self.options else self._target.stat().st_size)
            self._offset += file.write(self.written[-1].encode() + b"\n")

    def rotation(self) -> Iterator[str]:
        """Rotate the log, and yield after each step. Lines are lost after the step "copied"."""
        if "dateext" in self.options:
            new = Path(f"{self.path}-2026010{len(self._rotated) + 1}")
        else:
            new = Path(f"{self.path}.1")
            for index, old in enumerate(self._rotated):
                name = f"{self.path}.{len(self._rotated) - index + 1}"
                self._rotated[index] = old.rename(name + ".gz" * (old.suffix == ".gz"))
                yield "renumbered"
        if "delaycompress" in self.options and self._rotated:
            yield from self._compress()
        self._rotated.append(new)
        if "copytruncate" in self.options:
            for part in (0, 0.5, 1):
                text = self.path.read_bytes()
                new.write_bytes(text[: int(len(text) * part)])
                yield "copied" if part == 1 else "copying"
            os.truncate(self.path, 0)
            self._begin()
        else:
            self._target = self.path.rename(new)
            yield "renamed"
            self.path.touch()
            yield "created"
            self._open()
        yield "rotated"
        if "compress" in self.options:
            yield from self._compress()

    def _compress(self) -> Iterator[str]:
        old = self._rotated[-1]
        new, data = Path(f"{old}.gz"), gzip.compress(old.read_bytes())
        for size in (0, len(data) // 2, len(data)):
            new.write_bytes(data[:size])
            yield "compressing"
        shutil.copystat(old, new)
        old.unlink()
        self._rotated[-1] = new
        yield "compressed"

    def rotate(self) -> None:
        for _ in self.rotation():
            pass


@pytest.mark.parametrize("compression", ["", "compress", "delaycompress"])
@pytest.mark.parametrize("mode", ["create", "copytruncate", "copytruncate noappend"])
def test_each_line_counts_once_at_whichever_steps_the_stream_polls(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    mode: str,
    compression: str,
) -> None:
    cases = itertools.product(SOURCES, ["", "dateext"], ["", "header", "h" * 1500])
    for seed, (source, naming, header) in enumerate(cases):
        rng = random.Random(f"{mode} {compression} {seed}")
        monkeypatch.setattr(files, "BATCH_BYTES", len(header) + rng.choice([20, 10_000]))
        (folder := tmp_path / str(seed)).mkdir()
        log = Log(folder, f"{mode} {compression} {naming}", header)
        stream, polls, at_risk = Stream(folder / source), rng.choice([0.1, 0.4, 1]), set()
        empty_copy = False
        for _ in range(3):
            for step in itertools.chain(["writing"], log.rotation()):
                empty_copy |= step == "copied" and not log.path.stat().st_size
                if rng.random() < 0.5:
                    log.write()
                    at_risk |= {log.written[-1]} if step == "copied" else set()
                if rng.random() < polls:
                    stream.poll()
        read = stream.drain()
        # A line between the copy and the truncation is in no file, unless a poll came in time.
        wanted = [line for line in log.written if line not in at_risk or line in read]
        assert Counter(read) == Counter(wanted), (seed, source, naming)
        if source == "app.log" and not header:
            assert read == wanted, seed
        # If a whole generation was written after its copy was made, the stream sees it vanish.
        assert capsys.readouterr().err == "" or (empty_copy and at_risk & set(read)), seed


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("copy", ["app.log.1", "app.1.log", "old/app.log.1"])
@pytest.mark.parametrize("seen", [True, False])
def test_stream_that_has_read_past_the_copy_does_not_read_the_copy(
    tmp_path: Path, source: str, copy: str, seen: bool
) -> None:
    (tmp_path / "old").mkdir()
    log, stream = Log(tmp_path), Stream(tmp_path / source)
    log.write()
    shutil.copy(log.path, tmp_path / (copy if seen else ".unfinished"))
    log.write()
    stream.poll()
    if not seen:
        (tmp_path / ".unfinished").rename(tmp_path / copy)
    os.truncate(log.path, 0)
    log.write()
    assert stream.drain() == log.written


@pytest.mark.parametrize("options", ["create", "create compress", "copytruncate delaycompress"])
def test_periods_with_only_a_header_or_nothing_count_too(tmp_path: Path, options: str) -> None:
    log, stream = Log(tmp_path, options), Stream(tmp_path / "*.log")
    for lines in (["head"], [], ["head", "a"], ["head"], ["head", "a"], ["head", "b"]):
        for line in lines:
            log.write(line)
        stream.poll()
        log.rotate()
        stream.poll()
    assert stream.lines == log.written


def test_files_with_the_same_text_each_count(tmp_path: Path) -> None:
    for name in ("a.csv", "a-1.csv", "part-1", "part-2"):
        (tmp_path / name).write_text("same\n")
    assert Stream(tmp_path, follow=False).drain() == ["same"] * 4


def test_rotation_during_a_poll_discards_that_poll(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, stream = Log(tmp_path, "copytruncate"), Stream(tmp_path / "app.log")
    log.write()
    steps, assign = log.rotation(), generations.assign
    while next(steps) != "copied":
        pass

    def assign_and_truncate(*arguments: Any) -> Any:
        holders = assign(*arguments)
        next(steps)
        log.write()
        return holders

    with monkeypatch.context() as patch:
        patch.setattr(generations, "assign", assign_and_truncate)
        with pytest.raises(log_files.MovedError):
            stream.poll()
    assert stream.drain() == log.written


def test_file_that_is_overwritten_during_every_poll_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, stream, confirm = Log(tmp_path), Stream(tmp_path / "app.log"), log_files.confirm
    log.write("0")

    def overwrite_and_confirm(*arguments: Any) -> None:
        log.path.write_text(f"{int(log.path.read_text()) + 1}\n")
        confirm(*arguments)

    monkeypatch.setattr(log_files, "confirm", overwrite_and_confirm)
    monkeypatch.setattr(files, "POLL_S", 0)
    monkeypatch.setattr(files, "SPOILED_POLLS_MAX", 3)
    with pytest.raises(OSError, match="overwritten during each of 3 attempts"):
        files.read(stream.source, follow=True, position=stream.position)


@pytest.mark.parametrize("mode", ["ab", "wb"])
def test_line_that_a_truncation_cuts_in_two_is_joined(tmp_path: Path, mode: str) -> None:
    log, stream = Log(tmp_path, "copytruncate compress"), Stream(tmp_path / "app.log")
    with log.path.open(mode, buffering=0) as writer:
        for block, polls in (
            (b"one\ntw", 1),
            (b"o\nth", 0),
            (b"r", 0),
            (b"ee\nfo", 1),
            (b"ur\n", 1),
        ):
            writer.write(block)
            if polls:
                stream.poll()
            log.rotate()
    assert stream.drain() == ["one", "two", "three", "four"]


def test_holes_of_any_size_are_skipped(tmp_path: Path) -> None:
    with (tmp_path / "log").open("wb", buffering=0) as writer:
        stream = Stream(tmp_path / "log")
        for hole, line in ((1 << 30, b"a\n"), (3, b"b\n"), (5 << 20, b"c\n")):
            writer.seek(hole, os.SEEK_CUR)
            writer.write(line)
        writer.truncate(writer.tell() + 100)  # The writer reserves space, and then fills it.
        assert stream.drain() == ["a", "b", "c"]
        writer.write(b"d\n")
        assert stream.drain() == ["a", "b", "c", "d"]


def test_old_files_are_read_only_if_the_source_names_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(generations, "SETTLED_S", -1)
    for name, module in (("2.gz", gzip), ("3.bz2", bz2), ("4.xz", lzma)):
        (tmp_path / f"app.log.{name}").write_bytes(module.compress(f"{name}\n".encode()))
    (tmp_path / "app.log.1").write_text("1\n")
    (tmp_path / "app.log").write_text("0\n")
    streams = [Stream(tmp_path / source) for source in SOURCES]
    (tmp_path / "app.log.2.gz").touch()
    subprocess.run(["gzip", tmp_path / "app.log.1"], check=True)
    everything = ["0", "1", "2.gz", "3.bz2", "4.xz"]
    assert [sorted(each.drain()) for each in streams] == [["0"], ["0"], everything, everything]


def test_large_compressed_file_is_read_in_batches(tmp_path: Path) -> None:
    lines = [f"{number:0999}" for number in range(13_000)]
    (tmp_path / "log.gz").write_bytes(gzip.compress("\n".join(lines).encode(), 1))
    assert Stream(tmp_path / "log.gz", follow=False).drain() == lines


def test_file_is_followed_to_any_name_in_its_folder(tmp_path: Path) -> None:
    log, stream = Log(tmp_path), Stream(tmp_path / "app.log")
    log.write()
    stream.poll()
    log.write()
    log.path.rename(tmp_path / "previous")
    (tmp_path / "app-2.log").write_text("of another program\n")
    assert stream.drain() == log.written


def test_generation_that_is_gone_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log, stream = Log(tmp_path, "copytruncate", "header"), Stream(tmp_path / "app.log")
    stream.poll()
    log.write("lost")
    log.rotate()
    log.rotate()
    (tmp_path / "app.log.2").unlink()
    assert stream.drain() == [line for line in log.written if line != "lost"]
    assert f"warning: {log.path} was removed or overwritten" in capsys.readouterr().err
    (tmp_path / "app.log.1").unlink()
    stream.poll()
    assert capsys.readouterr().err == ""


def test_copy_that_stays_is_reported_once_and_never_read(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log, stream = Log(tmp_path, "copytruncate"), Stream(tmp_path)
    log.write()
    os.utime(shutil.copy(log.path, tmp_path / "app.log-20200101"), (0, 0))
    stream.poll()
    log.write()
    stream.poll()
    log.write()
    log.rotate()
    assert stream.drain() == log.written
    assert capsys.readouterr().err.count("repeats the beginning") == 1


@pytest.mark.parametrize(("name", "words"), [("a.gz", "be decompressed"), ("a.zst", "use gzip")])
def test_file_that_cannot_be_decompressed_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, words: str
) -> None:
    stream = Stream(tmp_path)
    (tmp_path / name).write_bytes(gzip.compress(b"line\n")[:-4])
    os.utime(tmp_path / name, (0, 0))
    stream.poll()
    assert stream.drain() == []
    assert capsys.readouterr().err.count(words) == 1
    with pytest.raises(ValueError, match=f"{name} .*{words}"):
        Stream(tmp_path, follow=False).drain()


@pytest.mark.parametrize("source", ["app.log", "*.log", ""])
def test_stream_waits_for_its_source_and_says_so_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], source: str
) -> None:
    stream = Stream(tmp_path / "later" / source)
    stream.poll()
    stream.position = stream.position._replace(machine="another machine")
    (tmp_path / "later").mkdir()
    stream.poll()
    Log(tmp_path / "later").write("first")
    assert stream.drain() == ["first"]
    assert capsys.readouterr().err.count(f"grid: waiting for {stream.source}") == 1


@pytest.fixture(scope="module")
def earlier() -> types.ModuleType:
    """Return the file source of release 0.1.0, from git's history."""
    shown = subprocess.run(
        ["git", "show", f"{COMMITS[V0_1_0]}:grid/data/streams/files.py"],
        cwd=Path(__file__).parent,
        capture_output=True,
        text=True,
        check=False,
    )
    if shown.returncode:
        pytest.skip("this checkout lacks git's history")
    text = shown.stdout.replace("grid.api.current", "grid.api.session.current")
    module = types.ModuleType(files.__name__)
    exec(text.replace("from grid.api.folders import walls", ""), module.__dict__)
    return module


@pytest.mark.parametrize("source", ["app.log", "*.log"])
@pytest.mark.parametrize("options", ["create delaycompress", "copytruncate delaycompress"])
@pytest.mark.parametrize("behind", [False, True])
def test_checkpoint_of_the_earlier_release_resumes_after_rotations(
    tmp_path: Path, earlier: Any, source: str, options: str, behind: bool
) -> None:
    log = Log(tmp_path, options)
    for _ in range(2):
        log.write("from before the stream")
        log.rotate()
    log.write()
    log.write()
    earlier.BATCH_BYTES = 10 if behind else files.BATCH_BYTES
    stream = Stream(tmp_path / source, earlier)
    assert stream.poll() == behind
    for _ in range(3):
        log.write()
        log.rotate()
        # File times are coarse, so the test moves the clock on.
        later_s = time.time() + len(log.written)
        os.utime(tmp_path / "app.log.1", (later_s, later_s))
    stream.release = files
    assert stream.drain() == log.written[2:]


def test_checkpoint_of_the_earlier_release_between_copy_and_truncation(
    tmp_path: Path, earlier: Any
) -> None:
    earlier.BATCH_BYTES = files.BATCH_BYTES
    log = Log(tmp_path, "copytruncate")
    stream = Stream(log.path, earlier)
    for step in log.rotation():
        log.write()
        if step == "copied":
            stream.poll()
    stream.release = files
    assert stream.drain() == log.written


SCRIPT = """
import sys, grid

def parse(line):
    time, number, _ = line.split()
    return float(time), int(number), 1

for window in grid.windows(sys.argv[1], parse, size=10, until=20, state={}):
    print(window.key, window.count, flush=True)
"""


@pytest.mark.parametrize(("mode", "source"), [("create", "*.log"), ("copytruncate", "app.log")])
def test_real_logrotate_beside_a_live_writer(tmp_path: Path, mode: str, source: str) -> None:
    logrotate = shutil.which("logrotate", path=f"{os.environ['PATH']}:/usr/sbin")
    if logrotate is None:
        pytest.skip("logrotate is not installed")
    log, config = tmp_path / "app.log", tmp_path / "config"
    config.write_text(f"{log} {{\n{mode}\nrotate 99\ncompress\ndelaycompress\n}}\n")
    config.chmod(0o644)
    (tmp_path / "job.py").write_text(SCRIPT)
    numbers, stop, wrote = itertools.count(), threading.Event(), threading.Event()

    def write(time_s: int, count: int = 1) -> None:
        # A line of 128 bytes never spans two pages, so no copy sees only a part of it.
        with open(os.open(log, os.O_WRONLY | os.O_APPEND), "ab", buffering=0) as file:
            for number in itertools.islice(numbers, count):
                file.write(f"{time_s} {number} ".ljust(127, "x").encode() + b"\n")

    def keep_writing() -> None:
        while not stop.wait(0.002):
            # The file is missing for a moment. If the writer created it, logrotate would complain.
            with contextlib.suppress(FileNotFoundError):
                write(10, 10)
                wrote.set()

    command = [sys.executable, tmp_path / "job.py", tmp_path / source]
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    writer = threading.Thread(target=keep_writing)
    with subprocess.Popen(command, **pipes) as job:
        watchdog = threading.Timer(PATIENCE_S, job.kill)
        watchdog.start()
        try:
            assert "waiting for" in job.stderr.readline()
            log.touch()
            write(0)
            write(10)
            assert job.stdout.readline() == "0 1\n"
            writer.start()
            for _ in range(6):
                # The writer must have let go of the rotated file before that is compressed.
                for _ in range(20):
                    wrote.clear()
                    assert wrote.wait(PATIENCE_S)
                subprocess.run([logrotate, "-f", "-s", tmp_path / "state", config], check=True)
            stop.set()
            writer.join()
            write(20)
            out, err = job.communicate()
        finally:
            stop.set()
            watchdog.cancel()
            job.kill()
    unpack: dict[str, Callable[[bytes], bytes]] = {".gz": gzip.decompress}
    texts = [unpack.get(path.suffix, bytes)(path.read_bytes()) for path in tmp_path.glob("app.*")]
    kept = {
        int(line.split()[1]) for text in texts for line in text.splitlines() if line[:2] == b"10"
    }
    counts = dict(map(int, line.split()) for line in out.splitlines())
    written = next(numbers) - 2
    print(f"{mode}: {written} written, {len(kept)} in files, {sum(counts.values())} counted")
    assert (job.returncode, err, set(counts.values())) == (0, "", {1})
    # The stream may also have read lines that copytruncate destroyed afterwards.
    assert kept <= counts.keys()
    assert mode == "copytruncate" or len(counts) == written
