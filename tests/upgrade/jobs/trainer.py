"""A resumable program that checks the files that it finds, and saves when a test tells it to.

Each save overwrites `MODEL` in place, and adds a folder with a large file, a sparse file, a hard
link and symbolic links. Each start appends to a log, so even a failed one changes the folder. The
program then checks all saves so far, and fails unless each is complete. It ignores `GRID_ATTEMPT`,
because releases differ in how often they try a snapshot.

The test steers it with the files in the folder that `$CONTROL` names:

- `goal` has the step up to which it saves.
- `at-stop` has "save" or "tear": at SIGTERM, it makes one more save, or half of one.
- With `crash`, it makes half a save and fails.
- With `no-data`, it fails before it looks at any save, as it would without its data disk.
- With `end`, it prints the step that it has, and succeeds.

It appends what happens to the file `events` there. The stored homes have their own copies of
this program, so make those homes again if the files of `$CONTROL` change their meaning.
"""

import os
import shutil
import signal
import sys
import time
from pathlib import Path

MODEL = Path("model")
LINES = 2_000
"""This many lines exceed 16 KiB, so a snapshot stores their file in a blob."""
HOLE_BYTES = 1 << 20
LINKS = {"best": "weights", "all": ".", "pruned": "nowhere"}
"""The targets of the symbolic links in a step's folder, by name."""


def content(name: str, step: int) -> bytes:
    """Return the bytes of a file in a save. No line occurs twice, or in another file."""
    return "".join(f"{step} {name} {line}\n" for line in range(LINES)).encode()


def save(step: int) -> None:
    folder = Path(f"step-{step}")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    (folder / "weights").write_bytes(content("weights", step))
    (folder / "twin").hardlink_to(folder / "weights")
    for name, target in LINKS.items():
        (folder / name).symlink_to(target)
    with open(folder / "sparse", "wb") as sparse:
        sparse.seek(HOLE_BYTES)
        sparse.write(content("sparse", step))
        sparse.truncate(sparse.tell() + HOLE_BYTES)
    MODEL.write_bytes(content("model", step))


def tear(step: int) -> None:
    """Leave `MODEL` as an interruption in the middle of a save would."""
    whole = content("model", step)
    MODEL.write_bytes(whole[: len(whole) // 2])


def load() -> int | None:
    """Return the saved step, or None if `MODEL` is torn. Raises an error if another file is wrong.

    Only contents are compared, because 0.13.0 restores neither holes nor hard links.
    """
    if not MODEL.exists():
        return 0
    model = MODEL.read_bytes()
    last = int(model.partition(b" ")[0] or 0)
    if model != content("model", last):
        return None
    for step in range(1, last + 1):
        folder, hole = Path(f"step-{step}"), bytes(HOLE_BYTES)
        assert {name: os.readlink(folder / name) for name in LINKS} == LINKS
        for name in ("weights", "twin", "best", "all/weights"):
            assert (folder / name).read_bytes() == content("weights", step), folder / name
        assert (folder / "sparse").read_bytes() == hole + content("sparse", step) + hole
    return last


def main(control: Path) -> int:
    def note(event: str) -> None:
        with open(control / "events", "a") as events:
            print(event, file=events)

    def order(name: str) -> str | None:
        return (control / name).read_text() if (control / name).exists() else None

    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    with open("train.log", "a") as log:
        print("started", file=log)
    if order("no-data") is not None:
        note("no data")
        return 1
    if (step := load()) is None:
        note("found a torn save")
        return 1
    note(f"found step {step}")

    while not signals:
        if order("end") is not None:
            print("ends at step", step)
            return 0
        if order("crash") is not None:
            tear(step + 1)
            return 1
        if step < int(order("goal") or 0):
            step += 1
            save(step)
        time.sleep(0.05)

    if action := order("at-stop"):
        {"save": save, "tear": tear}[action](step + 1)
    note("stopped")
    return 128 + signal.SIGTERM


if __name__ == "__main__":
    sys.exit(main(Path(os.environ["CONTROL"])))
