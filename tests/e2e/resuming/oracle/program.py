"""A program that saves its state in a given style, and continues from the save that it finds.

`Program.run` is a generator that yields its waits in seconds, so it runs on any clock. This file is
also the script that real peers run, and therefore imports only the standard library.

The program tells its `world` what happens, in *notes* that consist of a word and a value:

| Word    | Value                                                                                |
| ------- | ------------------------------------------------------------------------------------ |
| started | The process id.                                                                      |
| holds   | The step that a start would load from the folder now: 0 without a save, or `TORN`.   |
| failed  | The reason why this start fails: `DISK_AWAY`, `BAD_START` or `TORN_SAVE`.            |
| resumed | The step from which the program goes on.                                             |
| saving  | The step whose save begins.                                                          |

A folder is never worse than the latest `holds` says. No file is buffered, so a kill needs no flush.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import random
import shutil
import signal
import sqlite3
import sys
import time
import zipfile
from pathlib import Path
from typing import NamedTuple

TORN = -1
TORN_SAVE = "torn save"
DISK_AWAY, BAD_START, FINISH = "disk away", "bad start", "finish"
"""The flags that the world can raise. The first two fail a start, and the last skips all waits."""
STEPS = 30_000
"""No run gets this far before it is told to finish."""
MARKER = "complete"
WAYS = (
    "atomic",
    "truncating",
    "overwriting",
    "zip",
    "shards",
    "numbered",
    "folders",
    "newest folder",
)
"""The ways of saving. The last three use a new name for each save. `folders` ignores a folder that
lacks its `MARKER`, whereas `newest folder` fails on it.
"""
COMPANIONS = "log a", "log w", "log reopened", "status", "version folder", "database"
"""The other files that a program may write."""


class Style(NamedTuple):
    """The behaviour of one program."""

    way: str
    size: int
    size_spread: float
    """The size of each save differs from `size` by up to this fraction."""
    parts: int
    """The number of shards, or of the members of an archive."""
    kept: int
    """The number of saves that stay in the folder, if each has a new name."""
    start_s: float
    step_s: float
    steps_per_save: int
    save_s: float
    gap_s: float
    """The time between two shards, in which no file of the save is open."""
    at_sigterm: str
    """The program "dies", "ignores" the signal, or "saves" after its step and exits."""
    companions: list[str]
    opens_early: bool
    """True if the companions are opened first, so that even a failed start changes the folder."""
    is_lenient: bool = False
    """True if a torn save makes the program start from step 0 instead of failing."""


def next_value(value: int, step: int) -> int:
    return (value * 48271 + step) % (2**61 - 1)


@functools.cache
def exact_result() -> str:
    """Return the content of the file `result` after an uninterrupted run."""
    return str(functools.reduce(next_value, range(1, STEPS + 1), 0))


@functools.cache
def _noise() -> bytes:
    return random.Random(0).randbytes(8 << 20)


class Program:
    """One start in the folder `root`. The `world` has the methods `note`, `has` and `clear`."""

    def __init__(self, style: Style, root: Path, world) -> None:
        self.is_terminated = False
        self.open_files: dict[str, int] = {}
        """The flags of each file that is open for writing, by name."""
        self._style = style
        self._root = root
        self._world = world
        self._step = self._value = 0
        self._logs = []
        self._database = None

    def run(self):
        """Yield the waits until the program ends, and return its exit status."""
        style, world = self._style, self._world
        world.note("started", os.getpid())
        self._step, self._value = self._load()
        world.note("holds", self._step)
        with contextlib.ExitStack() as stack:
            if style.opens_early:
                self._open_companions(stack)
            yield style.start_s
            if reason := self._obstacle():
                world.note("failed", reason)
                return 1
            if not style.opens_early:
                self._open_companions(stack)
            if self._step and not self._companions_have_step():
                self._value += 1  # This spoils the result, as the missing rows would.
            world.note("resumed", self._step)
            while not world.has(FINISH):
                yield style.step_s
                self._step += 1
                self._value = next_value(self._value, self._step)
                self._write_companions()
                must_stop = self.is_terminated and style.at_sigterm == "saves"
                if must_stop or self._step % style.steps_per_save == 0:
                    yield from self._save()
                if must_stop:
                    return 0
        result = functools.reduce(next_value, range(self._step + 1, STEPS + 1), self._value)
        (self._root / "result").write_text(str(result))
        return 0

    def _obstacle(self) -> str:
        if self._world.has(BAD_START):
            self._world.clear(BAD_START)
            return BAD_START
        if self._world.has(DISK_AWAY):
            return DISK_AWAY
        return TORN_SAVE if self._step == TORN else ""

    @contextlib.contextmanager
    def _open(self, name: str, mode: str):
        with open(self._root / name, mode, buffering=0) as file:
            access = os.O_RDWR if "+" in mode else os.O_WRONLY
            self.open_files[name] = access | (os.O_APPEND if "a" in mode else 0)
            yield file
            del self.open_files[name]

    # ---- saving ----

    def _contents(self, step: int, value: int) -> list[bytes]:
        """Return the parts of a save. Each depends on the step throughout, as weights do."""
        style, rng = self._style, random.Random(step)
        size = int(style.size * (1 + style.size_spread * rng.uniform(-1, 1))) // style.parts
        offsets = [rng.randrange(len(_noise()) - size) for _ in range(style.parts)]
        return [b"%d %d\n" % (step, value) + _noise()[at : at + size] for at in offsets]

    def _save(self):
        style, root, step = self._style, self._root, self._step
        contents = self._contents(step, self._value)
        self._world.note("saving", step)
        if style.way not in ("atomic", "folders"):
            self._world.note("holds", 0 if style.is_lenient else TORN)
        if style.way == "atomic":
            yield from self._write_files(["model.tmp"], contents)
            (root / "model.tmp").replace(root / "model")
        elif style.way == "zip":
            yield from self._write_archive(contents)
        elif style.way in ("folders", "newest folder"):
            (folder := root / f"save-{step:06}").mkdir(exist_ok=True)
            yield from self._write_files(self._shards(f"{folder.name}/"), contents)
            yield style.gap_s
            (folder / MARKER).touch()
        elif style.way == "shards":
            yield from self._write_files(self._shards(""), contents)
        else:
            name = f"save-{step:06}" if style.way == "numbered" else "model"
            yield from self._write_files([name], contents)
        self._world.note("holds", step)
        earlier = [path for path in sorted(root.glob("save-*")) if path.name <= f"save-{step:06}"]
        for path in earlier[: -style.kept]:
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def _shards(self, prefix: str) -> list[str]:
        return [f"{prefix}shard-{number}" for number in range(self._style.parts)]

    def _write_files(self, names: list[str], contents: list[bytes]):
        for name, content in zip(names, contents, strict=True):
            if name != names[0]:
                yield self._style.gap_s
            overwrites = self._style.way == "overwriting" and (self._root / name).exists()
            with self._open(name, "r+b" if overwrites else "wb") as file:
                yield from self._write_slowly(file, content)
                file.truncate()

    def _write_archive(self, contents: list[bytes]):
        """Write a zip file. The end of each member rewrites the header in front of it."""
        level = 1 if self._style.size < 1 << 20 else 0  # Compressing megabytes takes too long.
        with (
            self._open("model", "w+b") as file,
            zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED, compresslevel=level) as archive,
        ):
            for name, content in zip(self._shards(""), contents, strict=True):
                with archive.open(name, "w") as member:
                    yield from self._write_slowly(member, content)

    def _write_slowly(self, file, content: bytes):
        part_s = self._style.save_s / self._style.parts
        chunks = 2 + int(part_s / 3)
        for chunk in range(chunks):
            yield part_s / chunks
            file.write(
                content[len(content) * chunk // chunks : len(content) * (chunk + 1) // chunks]
            )

    # ---- loading ----

    def _load(self) -> tuple[int, int]:
        """Return the step and the value of the save. The step is `TORN` if any byte is wrong."""
        with contextlib.suppress(FileNotFoundError, ValueError, zipfile.BadZipFile):
            if not (contents := self._read_save()):
                return 0, 0
            step, value = map(int, contents[0].partition(b"\n")[0].split())
            if contents == self._contents(step, value):
                return step, value
        return (0 if self._style.is_lenient else TORN), 0

    def _read_save(self) -> list[bytes]:
        root, way = self._root, self._style.way
        saves = sorted(root.glob("save-*"))
        if way == "folders":
            saves = [folder for folder in saves if (folder / MARKER).exists()]
        if way == "zip" and (root / "model").exists():
            with zipfile.ZipFile(root / "model") as archive:
                return [*map(archive.read, archive.namelist())]
        if saves and saves[-1].is_dir():
            (saves[-1] / MARKER).stat()
            paths = sorted(saves[-1].glob("shard-*"))
        else:
            paths = saves[-1:] or sorted([*root.glob("model"), *root.glob("shard-*")])
        return [path.read_bytes() for path in paths]

    # ---- companions ----

    def _open_companions(self, stack: contextlib.ExitStack) -> None:
        root, companions = self._root, self._style.companions
        if "log a" in companions:
            self._logs.append(stack.enter_context(self._open("appended.log", "ab")))
        if "log w" in companions:
            self._logs.append(stack.enter_context(self._open("rewritten.log", "wb")))
        if "version folder" in companions:
            (folder := root / f"version_{len([*root.glob('version_*')])}").mkdir()
            (folder / "hparams.json").write_text(json.dumps(self._style))
            self._logs.append(stack.enter_context(self._open(f"{folder.name}/events", "wb")))
        if "database" in companions:
            self._database = sqlite3.connect(root / "metrics.db", isolation_level=None)
            stack.callback(self._database.close)
            self.open_files["metrics.db"] = os.O_RDWR
            self._database.execute("PRAGMA synchronous = OFF")
            self._database.execute("CREATE TABLE IF NOT EXISTS steps (step PRIMARY KEY, line)")

    def _line(self) -> bytes:
        return b"step %d has the value %d\n" % (self._step, self._value)

    def _write_companions(self) -> None:
        line = self._line()
        for log in self._logs:
            log.write(line)
        for companion, mode in ("log reopened", "ab"), ("status", "wb"):
            if companion in self._style.companions:
                with self._open(companion.replace(" ", "-"), mode) as file:
                    file.write(line)
        if self._database:
            self._database.execute("REPLACE INTO steps VALUES (?, ?)", (self._step, line))

    def _companions_have_step(self) -> bool:
        """Return True if the log and the database are no older than the loaded save."""
        log = self._root / "appended.log"
        if "log a" in self._style.companions and self._line() not in log.read_bytes():
            return False
        query = "SELECT 1 FROM steps WHERE step = ?"
        return not self._database or bool(self._database.execute(query, [self._step]).fetchall())


class ControlFolder:
    """The world of a real process. Each flag is a file, and `notes` has one note on each line."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def note(self, word: str, value: int | str) -> None:
        with open(self.path / "notes", "a") as notes:
            notes.write(json.dumps([time.time(), word, value]) + "\n")

    def has(self, flag: str) -> bool:
        return (self.path / flag).exists()

    def add(self, flag: str) -> None:
        (self.path / flag).touch()

    def clear(self, flag: str) -> None:
        (self.path / flag).unlink(missing_ok=True)


def main() -> None:
    """Run the program in real time. SIGUSR1 makes it crash."""
    world = ControlFolder(Path(os.environ["CONTROL"]))
    style = Style(*json.loads((world.path / "style").read_text()))
    program = Program(style, Path.cwd(), world)
    signal.signal(signal.SIGUSR1, lambda *_: os._exit(1))
    if style.at_sigterm != "dies":
        signal.signal(signal.SIGTERM, lambda *_: setattr(program, "is_terminated", True))
    waits = program.run()
    try:
        while True:
            time.sleep(next(waits))
    except StopIteration as end:
        sys.exit(end.value)


if __name__ == "__main__":
    main()
