"""Computes a chain of hashes, and saves it as some real program would: imitation.py STYLE STEPS

Each style fails, or gets a wrong result, if it resumes from files that are not from one instant
between two saves.
"""

import fcntl
import glob
import hashlib
import mmap
import os
import shutil
import signal
import sqlite3
import sys
import tempfile
from pathlib import Path

import pace

SLOW_S = float(os.environ.get("SLOW_S", "0.2"))


def encoded(step, value):
    return f"{step:08} {value}\n".encode() * 2000


def decoded(data):
    step, value = data[:73].split()
    assert data == encoded(int(step), value.decode()), "the save is torn"
    return int(step), value.decode()


class Renames:
    """Lightning: renames from the temporary folder, absolute paths, and status 0 at SIGTERM."""

    def load(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        os.makedirs(f"logs/version_{len(glob.glob('logs/*'))}")
        if os.path.exists("last.ckpt"):
            return decoded(Path("last.ckpt").read_bytes())
        return None

    def save(self, step, value):
        for name in (f"epoch={step}.ckpt", "last.ckpt"):
            with tempfile.NamedTemporaryFile(delete=False) as file:
                file.write(encoded(step, value))
            shutil.move(file.name, name)
            Path(f"epoch={step - 1}.ckpt").unlink(missing_ok=True)


class Folders:
    """Hugging Face's Trainer: several files straight into a new folder, one through a dotfile."""

    def load(self):
        if folders := sorted(glob.glob("checkpoint-*")):
            assert os.path.exists(f"{folders[-1]}/trainer_state.json"), "the save is torn"
            return decoded(Path(folders[-1], "model").read_bytes())
        return None

    def save(self, step, value):
        (folder := Path(f"checkpoint-{step:08}")).mkdir()
        (folder / ".model").write_bytes(encoded(step, value))
        (folder / ".model").rename(folder / "model")
        (folder / "trainer_state.json").write_text("{}")
        for old in sorted(glob.glob("checkpoint-*"))[:-2]:
            shutil.rmtree(old)


class Truncates:
    """A loop with torch.save: one file that is written in place, beside a log that stays open."""

    def load(self):
        self.log = open("log", "a", buffering=1)  # noqa: SIM115
        return decoded(Path("model").read_bytes()) if os.path.exists("model") else None

    def save(self, step, value):
        with open("model", "wb", buffering=0) as file:
            file.write(encoded(step, value)[:1000])
            pace.dawdle(SLOW_S / 20)
            file.write(encoded(step, value)[1000:])
        print(step, file=self.log)


class Edits:
    """emcee: one file that is changed in place at every step, under a lock."""

    def load(self):
        if not os.path.exists("chain"):
            Path("chain").write_bytes(encoded(0, "0" * 64))
        return decoded(Path("chain").read_bytes())

    def save(self, step, value):
        with open("chain", "r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(encoded(step, value)[:1000])
            pace.dawdle(SLOW_S / 2)
            file.write(encoded(step, value)[1000:])


class Database:
    """Optuna: SQLite stays open, and its journal belongs to the same instant."""

    def load(self):
        self.database = sqlite3.connect("study.db")
        self.database.execute("PRAGMA synchronous = OFF")
        self.database.execute("CREATE TABLE IF NOT EXISTS state (id INTEGER PRIMARY KEY, data)")
        row = self.database.execute("SELECT data FROM state").fetchone()
        return row and decoded(row[0])

    def save(self, step, value):
        with self.database:
            self.database.execute("REPLACE INTO state VALUES (1, ?)", [encoded(step, value)])


class OpenOutputs:
    """GROMACS: the checkpoint needs the output that stays open, and SIGTERM gives status 1."""

    def load(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        state = decoded(Path("state.cpt").read_bytes()) if os.path.exists("state.cpt") else None
        self.frames = open("frames", "r+b" if state else "w+b", buffering=0)  # noqa: SIM115
        length = 64 * state[0] if state else 0
        assert len(self.frames.read(length)) == length, "the output is shorter than the checkpoint"
        self.frames.truncate()
        return state

    def save(self, step, value):
        self.frames.write(value.encode())
        Path("state_step.cpt").write_bytes(encoded(step, value))
        os.rename("state_step.cpt", "state.cpt")


class Mapped:
    """numpy.memmap: two halves that are written in turn, unseen by the file's times."""

    def load(self):
        size = len(encoded(0, "0" * 64))
        if not os.path.exists("map"):
            Path("map").write_bytes(b"\0" + 2 * encoded(0, "0" * 64))
        with open("map", "r+b") as file:
            self.map = mmap.mmap(file.fileno(), 0)
        return decoded(self.map[1 + self.map[0] * size :][:size])

    def save(self, step, value):
        data = encoded(step, value)
        start = 1 + (1 - self.map[0]) * len(data)
        self.map[start : start + len(data)] = data
        self.map[0] = 1 - self.map[0]


STYLES = {
    style.__name__: style
    for style in (Renames, Folders, Truncates, Edits, Database, OpenOutputs, Mapped)
}

if __name__ == "__main__":
    style = STYLES[sys.argv[1]]()
    first, value = style.load() or (0, "0" * 64)
    for step in range(first + 1, int(sys.argv[2]) + 1):
        value = hashlib.sha256(value.encode()).hexdigest()
        style.save(step, value)
        pace.step(step, SLOW_S)
    Path("result").write_text(value)
